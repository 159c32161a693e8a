# `make docs` builds the documentation site into site/ and treats warnings as errors.
site_name: DEMO-T2V
site_description: Text-to-video generation with decomposed content and motion
docs_dir: docs
strict: true
use_directory_urls: false  # so that pages can be opened as local files
extra_css: [site.css]

theme:
  name: material
  font: false  # load no external fonts
  features: [content.code.copy, navigation.indexes, navigation.sections, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo}

nav:
  - Home: index.md
  - Tutorial: tour.md
  - How-to guides:
      - Installation: installation.md
      - Generating videos: generation.md
      - Wan and LTX-Video: other_models.md
      - Wan and LTX on a 12 to 24 GB GPU: consumer_gpus.md
      - LTX-2: ltx2.md
      - Web UI: web_page.md
      - Serving: serving.md
      - Distributed inference: scaling.md
      - Your own footage: from_scratch.md
      - Training: training.md
      - Datasets: own_dataset.md
      - Evaluation: evaluation.md
      - Training the built-in models: sprites_training.md
      - Official weights: published_weights.md
      - Migrating from the official code: from_published_code.md
  - Reference:
      - Command line: reference/command_line.md
      - Configuration: reference/configuration.md
      - Python API: reference/python.md
  - Explanation:
      - From the paper to the code: paper.md
      - The tiny model: tiny.md
      - The toys dataset and model: toys.md
      - The sprites dataset and models: sprites.md
      - Measurements: measurements.md

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

validation:
  links: {anchors: warn, unrecognized_links: warn, absolute_links: warn}
  nav: {omitted_files: warn, not_found: warn}
