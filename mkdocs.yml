site_name: shardlane
site_description: Amazon Kinesis Data Streams in Python, in order per partition key, without one poison pill blocking the shard
docs_dir: docs
site_dir: out/site
strict: true
use_directory_urls: false
hooks: [tools/docs_pages.py]
exclude_docs: |
  snippet/
theme:
  name: material
  font: false
  icon: {logo: material/source-branch}
  features: [navigation.sections, navigation.indexes, content.code.copy, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo, toggle: {icon: material/weather-sunny, name: Light}}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [layers/shardlane/python]
          options:
            show_source: false
            show_root_heading: true
            show_root_full_path: false
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_signature_annotations: true
markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc: {permalink: true}
  - pymdownx.superfences
  - pymdownx.highlight
nav:
  - Start: index.md
  - Learn:
      - Ten minutes with one bad record: getting-started/tutorial.md
      - My shard is stuck: operations/stuck-shards.md
      - Test your handler: guides/testing.md
      - Shared throughput or enhanced fan-out: concepts/choosing-a-consumer.md
  - In your function:
      - Moving from Powertools: migration/powertools.md
      - The CDK construct: guides/cdk.md
      - Deploying this app: lab/deploying.md
      - Parking and redrive: concepts/parking.md
      - Runbooks: operations/runbooks.md
      - Compared with Powertools: benchmarks/failure-handling.md
  - In your worker:
      - The consumer: guides/worker.md
      - Moving from the KCL: migration/kcl.md
      - Compared with others: benchmarks/peers.md
  - Tools:
      - A local Kinesis: lab/local-kinesis.md
      - Experiments: lab/experiments.md
      - Measurements: benchmarks/latency.md
  - Reference:
      - Python names: reference/python-api.md
      - What is promised: concepts/delivery-guarantees.md
      - Architecture: development/architecture.md
      - Decisions: development/decisions.md
      - Contributing: contributing.md
