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
nav:
  - Start: README.md
  - Concepts:
      - docs/concepts/architecture.md
      - docs/concepts/sagas.md
      - docs/guides/agents.md
      - docs/guides/swarm.md
      - docs/concepts/context-cache.md
      - docs/guides/gateway.md
  - Develop:
      - docs/guides/write-a-tool.md
      - docs/guides/sql-tools.md
      - docs/guides/real-providers.md
      - examples/retail_desk/README.md
      - docs/guides/replay.md
      - CONTRIBUTING.md
  - Operate:
      - docs/guides/deploy.md
      - docs/reference/settings.md
      - docs/guides/web.md
      - docs/guides/recovery.md
      - docs/guides/upgrades.md
      - docs/guides/telemetry.md
      - docs/concepts/audit.md
      - docs/concepts/security.md
      - docs/concepts/security.md
  - Evidence:
      - docs/concepts/evidence.md
      - docs/concepts/protocol.md
      - docs/concepts/evidence.md
      - docs/concepts/rivals.md
      - docs/concepts/performance.md
  - Changes: CHANGELOG.md
