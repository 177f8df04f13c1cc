site_name: Hansa
site_description: A federated learning framework for Python
docs_dir: docs
site_dir: site
use_directory_urls: false  # pages open from the disk as well as from a server

theme:
  name: material
  font: false  # would be fetched when a page is read
  features: [content.code.copy, navigation.footer, navigation.prune, navigation.tabs, navigation.top, search.highlight, toc.integrate]

extra_css: [manual.css]

exclude_docs: |
  /tools/
  /redirects.toml
  /search.toml

not_in_nav: |
  /architecture.md
  /internals/
  /specs/
  /bench/
  /CHANGELOG.md

hooks:
  - docs/tools/appendix.py
  - docs/tools/search.py
  - docs/tools/generated_pages.py
  - docs/tools/formulas.py
  - docs/tools/console_blocks.py
  - docs/tools/notebooks.py
  - docs/tools/redirects.py
  - docs/tools/learner_table.py
  - docs/tools/sdk_package.py

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            extensions: [docs/tools/docstrings.py]
            docstring_style: google
            docstring_options:
              warn_unknown_params: false  # "x, y: ..." describes two that belong together
              warn_missing_types: false   # mypy is stricter
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            filters: ["!^_"]

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc: { permalink: true }
  - pymdownx.arithmatex: { generic: true, inline_syntax: [dollar], block_syntax: [dollar] }
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  links: { absolute_links: warn, anchors: warn, not_found: warn, unrecognized_links: warn }
  nav: { not_found: warn, omitted_files: warn }

# docs/tools/generated_pages.py adds the generated pages to "Reference".
nav:
  - Start:
      - Overview: index.md
      - start/install.md
      - start/first-model.md
      - start/concepts.md
      - start/faq.md
  - Train:
      - train/tables.md
      - train/images-and-text.md
      - train/your-script.md
      - train/models.md
      - train/language-models.md
      - train/plans.md
      - train/evaluate.md
      - train/runs.md
      - train/predict.md
      - train/migrate.md
  - Analyse:
      - analyse/study.md
      - analyse/cohorts.md
      - analyse/queries.md
      - analyse/regression.md
      - analyse/vertical.md
      - analyse/scorecard.md
  - Protect:
      - protect/secure-aggregation.md
      - protect/differential-privacy.md
      - protect/what-leaves.md
      - protect/review.md
      - protect/threat-model.md
      - protect/data-protection.md
  - Deploy:
      - deploy/first-federation.md
      - deploy/join.md
      - deploy/policy.md
      - deploy/console.md
      - deploy/network.md
      - deploy/hub.md
      - deploy/services.md
      - deploy/containers.md
      - deploy/monitoring.md
      - deploy/high-availability.md
      - deploy/backups.md
      - deploy/troubleshoot.md
  - Research:
      - research/compare.md
      - research/algorithms.md
      - research/simulator.md
      - research/attacks.md
      - research/contributions.md
      - research/drivers.md
      - research/extend.md
  - Devices:
      - devices/web-app.md
      - devices/fleets.md
  - Reference:
      - reference/data-sources.md
      - reference/expressions.md
      - reference/evaluation.md
      - reference/statistical-methods.md
      - reference/r.md
      - reference/privacy-accounting.md
      - reference/cryptographic-constructions.md
      - reference/local-training.md
      - reference/scripts.md
      - reference/device-models.md
      - reference/device-sdk.md
      - reference/hubs-and-nodes.md
      - reference/values-that-leave.md
      - reference/stored-formats.md
      - reference/errors-and-json.md
      - reference/glossary.md
      - reference/results.md
      - reference/advisories.md
      - reference/upgrading.md
