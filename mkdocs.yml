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
  features: [navigation.sections, navigation.indexes, navigation.footer, content.code.copy, toc.follow]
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
  - Before production:
      - From handler to production: getting-started/lambda.md
      - What happens to a failing record: concepts/parking.md
      - Delivery guarantees: concepts/delivery-guarantees.md
      - Production checklist: getting-started/checklist.md
  - Tasks:
      - Installation: getting-started/installation.md
      - Migrating from Powertools: migration/powertools.md
      - Deploy a converted function: migration/deploying.md
      - Deploy with the CDK: guides/cdk.md
      - Deploy with TypeScript, SAM or Terraform: guides/sam-and-terraform.md
      - Deploy this repository's app: getting-started/deploy.md
      - Add your own consumer: getting-started/own-consumer.md
      - Verify shardlane in your account: lab/deploying.md
      - Write and test:
          - Lambda processor: guides/lambda.md
          - Throughput and latency: concepts/choosing-a-consumer.md
          - Timeouts in Lambda: guides/timeouts.md
          - Writing records: guides/producer.md
          - Testing handlers: guides/testing.md
          - Running a CDK app locally: lab/local-stack.md
          - Linting event source mappings: guides/lint.md
      - Operate:
          - Alarm runbooks: operations/runbooks.md
          - Inspecting and redriving records: operations/redriving.md
          - Diagnosing a stuck shard: operations/stuck-shards.md
          - Leave, move or replay a consumer: operations/changing-a-consumer.md
          - Large streams: operations/large-streams.md
          - Costs: operations/costs.md
      - Upgrade:
          - Upgrading: upgrading.md
          - Upgrade from 0.1 or 0.2: migration/four-stack-app.md
          - Changelog: changelog.md
  - Reference:
      - Failure rules: reference/failures.md
      - Lambda processor reference: reference/lambda-processor.md
      - Settings: reference/settings.md
      - Metrics: reference/metrics.md
      - IAM permissions: reference/iam.md
      - Limitations: reference/limitations.md
      - Glossary: concepts/glossary.md
      - Python API: reference/python-api.md
      - CDK API: reference/cdk-api.md
      - Command line reference: reference/cli.md
  - The worker:
      - Worker quick start: getting-started/worker.md
      - Long-running worker: guides/worker.md
      - Operating a worker: operations/worker.md
      - Worker behavior: reference/worker.md
      - Migrating from the Kinesis Client Library: migration/kcl.md
  - Lab and internals:
      - Lab:
          - Local Kinesis: lab/local-kinesis.md
          - Experiments: lab/experiments.md
          - Planning latency and cost: lab/planner.md
      - Benchmarks:
          - Latency of four consumer types: benchmarks/latency.md
          - Failure handling: benchmarks/failure-handling.md
          - Lambda processor overhead: benchmarks/processor.md
          - The worker compared with other consumers: benchmarks/peers.md
      - Development:
          - Architecture: development/architecture.md
          - Parking protocol: development/parking-protocol.md
          - Lambda recovery internals: development/lambda-recovery.md
          - Worker recovery internals: development/worker-recovery.md
          - Design decisions: development/decisions.md
          - Contributing: contributing.md
