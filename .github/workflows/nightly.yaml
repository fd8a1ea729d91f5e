name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call: # a release runs this on its tag

permissions:
  contents: read

env:
  # GitHub's runners may forbid network namespaces, and have further accounts that nobody uses.
  COUNTERMAND_TRUST_LOCAL_USERS: "true"

jobs:
  test-all:
    name: make test-all
    runs-on: ubuntu-latest
    # The system tier installs Debian's packages, and its sandboxes create namespaces.
    container:
      image: python:3.14-bookworm
      options: --init --privileged
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Debian has neither Gitea nor actionlint, so the system tier installs them from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make test-all
      - run: make test-production
