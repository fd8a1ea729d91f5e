# Publishes a tag vX.Y.Z: the package on PyPI, and then the documentation on GitHub Pages.
# docs/contributing/releases.md lists what has to be set up first. PyPI trusts this file by its name.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

# Only the last two jobs can publish, and they run none of this repository's code.
permissions:
  contents: read

env:
  # GitHub's runners may forbid network namespaces, and have further accounts that nobody uses.
  COUNTERMAND_TRUST_LOCAL_USERS: "true"

jobs:
  build:
    name: check the tag, and build the sdist and the wheel
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: .ci/prepare_release.py "$GITHUB_REF_NAME" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - run: pip install "$(grep -o '^uv==[^ ]*' requirements/dev.txt)"
      # uv builds the wheel from the sdist, and both with the pinned hatchling.
      - run: uv build --build-constraints requirements/dev.txt --require-hashes
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist
          if-no-files-found: error

  gate:
    needs: build
    uses: ./.github/workflows/ci.yaml

  test-all:
    needs: build
    uses: ./.github/workflows/nightly.yaml

  install:
    name: the built files on Python ${{ matrix.python }}
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 15
    strategy:
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - run: .ci/check-install --built dist python

  site:
    name: build the documentation
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The site needs none of conda-forge's servers.
      - run: make docs CONDA=
      - uses: actions/upload-pages-artifact@v5
        with:
          path: build/site
          # The default is one day, and a reviewer may take longer to approve the release.
          retention-days: 30

  pypi:
    name: publish the package
    needs: [gate, test-all, install, site]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  pages:
    name: publish the documentation
    needs: pypi
    runs-on: ubuntu-latest
    timeout-minutes: 15
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    permissions:
      id-token: write
      pages: write
    steps:
      - id: deployment
        uses: actions/deploy-pages@v5
