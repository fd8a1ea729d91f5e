# The documentation site, built by 'make docs' with Zensical.
site_name: Countermand
site_description: Reversible tool calls for LLM agents, as sagas on Temporal
docs_dir: build/docs
site_dir: build/site
theme:
  name: material
  font: false # the fonts of the reader's system; only diagrams load a script, from unpkg.com
  features: [content.code.copy, navigation.indexes, navigation.sections, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: black}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: black}
markdown_extensions:
  - admonition
  - toc: {permalink: true}
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_options: {warnings: false}
            docstring_section_style: list
            extensions: [docs/reference/docstrings.py]
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
nav:
  - Start: README.md
  - Contents: docs/README.md
  - Guides:
      - docs/guides/checklist.md
      - docs/guides/own-graph.md
      - docs/guides/restorable.md
      - docs/guides/revoke.md
      - docs/guides/not-twice.md
      - docs/guides/approvals.md
      - docs/guides/replay.md
      - docs/guides/deploy.md
  - Guides to tools:
      - docs/guides/write-a-tool.md
      - docs/guides/mcp-tools.md
      - docs/guides/real-providers.md
      - docs/guides/shop.md
      - docs/guides/long-transactions.md
      - docs/guides/scripts.md
  - Guides to running agents:
      - docs/guides/chat-servers.md
      - docs/guides/agent-server.md
      - docs/guides/served-graphs.md
      - docs/guides/batches.md
      - docs/guides/python.md
      - docs/guides/temporal-workflows.md
  - Guides to operations:
      - docs/guides/compose.md
      - docs/guides/kubernetes.md
      - docs/guides/access.md
      - docs/guides/recovery.md
      - docs/guides/upgrades.md
      - docs/guides/backups.md
  - Examples:
      - examples/README.md
      - examples/order_desk/README.md
      - examples/shop/README.md
      - examples/issue_tracker/README.md
      - examples/chat_server/README.md
      - examples/supervisor/README.md
      - examples/against_test_mode.md
  - Errors: docs/errors.md
  - Glossary: docs/glossary.md
  - Known limits: docs/limits.md
  - Concepts:
      - docs/concepts/architecture.md
      - docs/concepts/sagas.md
      - docs/concepts/policy.md
      - docs/concepts/locks.md
      - docs/concepts/context-cache.md
      - docs/concepts/audit.md
      - docs/concepts/security.md
  - Evidence:
      - docs/concepts/evidence.md
      - docs/concepts/rivals.md
      - docs/concepts/performance.md
      - docs/concepts/capacity.md
  - Reference:
      - docs/reference/install.md
      - docs/reference/runs.md
      - docs/reference/databases.md
      - docs/reference/requests.md
      - docs/reference/repeats.md
      - docs/reference/tools.md
      - docs/reference/results.md
      - docs/reference/tool-kits.md
      - docs/reference/long-transactions.md
      - docs/reference/revocation.md
      - docs/reference/agents.md
      - docs/reference/batches.md
      - docs/reference/web.md
      - docs/reference/deployment.md
      - docs/reference/operations.md
      - docs/reference/api.md
      - docs/reference/cli.md
      - docs/reference/settings.md
      - docs/compatibility.md
  - Project:
      - CHANGELOG.md
      - CONTRIBUTING.md
      - docs/contributing/recipes.md
      - docs/contributing/tests.md
      - docs/contributing/releases.md
      - SECURITY.md
