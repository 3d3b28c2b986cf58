# Build the site with `zensical build --clean`. Zensical, the successor of Material for MkDocs, reads this file.
site_name: geo_diloco
site_description: Train one PyTorch model on machines that are far apart.
strict: true
# Links end in .html, so the built pages also work without a web server.
use_directory_urls: false

validation:
  invalid_links: true
  invalid_link_anchors: true

theme:
  font: false # web fonts would come from another host
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Switch to the dark theme }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Switch to the light theme }

# Only syntax that GitHub renders too.
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc: { permalink: true, toc_depth: 4 }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false # read the source without importing it
            docstring_style: google
            docstring_options: { returns_multiple_items: false, returns_named_value: false }
            docstring_section_style: list
            extensions: [.ci/strict_docstrings.py]
            heading_level: 3
            members_order: source
            separate_signature: true
            show_attribute_values: false
            show_bases: false
            show_if_no_docstring: true
            show_labels: false
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false

nav:
  - Start here:
      - Overview: index.md
      - guides/install.md
      - tutorial.md
      - FAQ: faq.md
  - Fine-tune:
      - guides/finetune.md
      - guides/data.md
      - guides/groups.md
      - guides/volunteering.md
      - guides/credit.md
      - guides/exporting.md
  - Train across sites:
      - guides/pretraining.md
      - guides/public-run.md
      - guides/collective.md
      - guides/running.md
      - guides/clusters.md
      - guides/networks.md
      - guides/access.md
      - guides/threat-model.md
      - guides/tuning.md
      - guides/monitoring.md
      - guides/recovery.md
      - guides/upgrading.md
  - Your own model or code:
      - guides/models.md
      - guides/post-training.md
      - guides/training-scripts.md
  - Reference:
      - reference/benchmarks.md
      - reference/cli.md
      - reference/api.md
      - reference/rows.md
      - reference/formats.md
      - reference/limits.md
  - Design:
      - design/architecture.md
      - design/protocol.md
      - design/election.md
      - design/numerics.md
      - design/planning.md
      - design/transport.md
