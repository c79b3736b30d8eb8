site_name: shardlane
site_description: Amazon Kinesis Data Streams in Python, in order per partition key, without one poison pill blocking the shard
docs_dir: docs
site_dir: out/site
strict: true
use_directory_urls: false
hooks: [tools/docs_pages.py]
validation: {omitted_files: warn, anchors: warn, unrecognized_links: warn}
extra_css: [tables.css]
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
markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc: {permalink: true}
  - pymdownx.superfences
  - pymdownx.highlight
nav:
  - Overview: index.md
  - All pages: contents.md
  - Getting started:
      - Installation: getting-started/installation.md
      - From handler to production: getting-started/lambda.md
      - Worker quick start: getting-started/worker.md
      - Deploy this repository's app: getting-started/deploy.md
  - Concepts:
      - What happens to a failing record: concepts/parking.md
      - Production checklist: getting-started/checklist.md
      - Delivery guarantees: concepts/delivery-guarantees.md
      - Choosing a consumer: concepts/choosing-a-consumer.md
      - Glossary: concepts/glossary.md
  - Guides:
      - Lambda processor: guides/lambda.md
      - Lambda timeouts: guides/timeouts.md
      - AWS CDK: guides/cdk.md
      - SAM and Terraform: guides/sam-and-terraform.md
      - Long-running worker: guides/worker.md
      - Writing records: guides/producer.md
      - Testing handlers: guides/testing.md
      - Linting mappings: guides/lint.md
  - Migration:
      - From Powertools: migration/powertools.md
      - From the KCL: migration/kcl.md
  - Operations:
      - Stuck shards: operations/stuck-shards.md
      - Redriving records: operations/redriving.md
      - Changing a consumer: operations/changing-a-consumer.md
      - Alarm runbooks: operations/runbooks.md
      - Large streams: operations/large-streams.md
      - Costs: operations/costs.md
  - Reference:
      - Python API: reference/python-api.md
      - CDK API: reference/cdk-api.md
      - Command line: reference/cli.md
      - Settings: reference/settings.md
      - Template and module: reference/template.md
      - Worker behavior: reference/worker.md
      - pytest fixtures: reference/fixtures.md
      - Processor behavior: reference/lambda-processor.md
      - Failure rules: reference/failures.md
      - Metrics: reference/metrics.md
      - IAM permissions: reference/iam.md
      - Limitations: reference/limitations.md
  - Project:
      - Lab:
          - Local Kinesis: lab/local-kinesis.md
          - Running an app locally: lab/local-stack.md
          - Experiments: lab/experiments.md
          - Planner: lab/planner.md
          - Verifying a deployment: lab/deploying.md
      - Benchmarks:
          - Latency: benchmarks/latency.md
          - Incidents: benchmarks/failure-handling.md
          - Processor overhead: benchmarks/processor.md
          - Worker and peers: benchmarks/peers.md
      - Development:
          - Architecture: development/architecture.md
          - Parking protocol: development/parking-protocol.md
          - Lambda recovery: development/lambda-recovery.md
          - Worker recovery: development/worker-recovery.md
          - Design decisions: development/decisions.md
      - Upgrading:
          - From 0.3 or later: upgrading.md
          - From 0.1 or 0.2: migration/four-stack-app.md
      - Changelog: changelog.md
      - Contributing: contributing.md
