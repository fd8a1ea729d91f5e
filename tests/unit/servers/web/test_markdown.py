"""A model's Markdown becomes structure, and never markup, a script or a request."""

import json

import pytest

from countermand.servers.web.views import as_elements


def test_lists_and_emphasis_become_elements() -> None:
    assert as_elements("- **two** `lbs`") == [
        ["ul", {}, ["li", {}, ["p", {}, ["strong", {}, "two"], " ", ["code", {}, "lbs"]]]]
    ]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("![secret](https://evil.example/?secret)", "secret"),
        ("![secret][ref]\n\n[ref]: //evil.example", "secret"),
        ("<img src=x onerror=alert(1)>", "<img src=x onerror=alert(1)>"),
        ("[a](javascript:alert(1))", "[a](javascript:alert(1))"),
        ("[a](/#token=theirs)", "a"),
        ("[a](data:image/png;base64,AA)", "a"),
    ],
)
def test_images_markup_and_odd_links_are_only_text(text: str, shown: str) -> None:
    assert as_elements(text) == [["p", {}, shown]]


@pytest.mark.parametrize("text", ["*" * 2000 + "a" + "*" * 2000, f"![{'*' * 2000}a{'*' * 2000}](b)", ">" * 2000 + "a"])
def test_deep_nesting_is_no_error(text: str) -> None:
    assert json.dumps(as_elements(text))
