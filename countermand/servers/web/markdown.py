"""A model's Markdown as a tree of harmless elements. The page never parses markup, and loads no image."""

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode
from pydantic import JsonValue

_PARSER = MarkdownIt("commonmark", {"html": False}).enable(["table", "strikethrough"])
_MAX_CHARACTERS, _MAX_DEPTH = 50_000, 20


def as_elements(text: str) -> list[JsonValue]:
    """Texts, and elements as ``[tag, attributes, *children]``. What is too long or too deeply nested stays text."""
    tokens = _PARSER.parse(text) if len(text) <= _MAX_CHARACTERS else None
    if tokens is None or any(inline.level > _MAX_DEPTH for token in tokens for inline in token.children or ()):
        return [text]
    for token in tokens:
        for inline in token.children or ():
            inline.children = None  # an image's description, which can be nested without a limit
    return _children(SyntaxTreeNode(tokens))


def _children(node: SyntaxTreeNode) -> list[JsonValue]:
    return [element for child in node.children for element in _elements(child) if element]


def _elements(node: SyntaxTreeNode) -> list[JsonValue]:
    target = str(node.attrs.get("href", ""))
    element: JsonValue
    match node.type:
        # The address of an image could carry the conversation to another server.
        case "text" | "image":
            element = node.content
        case "code_inline":
            element = ["code", {}, node.content]
        case "fence" | "code_block":
            element = ["pre", {"tabindex": 0}, node.content]
        case "link" if target.startswith(("https://", "http://", "mailto:")):
            element = [
                "a",
                {"href": target, "title": target, "rel": "noreferrer", "target": "_blank"},
                *_children(node),
            ]
        case "link" | "inline":
            return _children(node)
        case "heading":
            element = ["h2", {}, *_children(node)]
        case "ordered_list":
            element = ["ol", {"start": node.attrs.get("start", 1)}, *_children(node)]
        case _:
            element = [node.tag, {}, *_children(node)]
    return [element]
