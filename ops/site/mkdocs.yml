# The settings of Zensical. build_site.py adds the navigation, and copies this file to target/site, where its paths begin.
site_name: KVKeep
site_description: A persistent, shared KV cache for LLM inference
docs_dir: pages
site_dir: html
use_directory_urls: false
extra_css: [site.css]

theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search
