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
  - Start:
      - Installation: getting-started/installation.md
      - From handler to production: getting-started/lambda.md
      - What happens to a failing record: concepts/parking.md
      - Delivery guarantees: concepts/delivery-guarantees.md
      - Production checklist: getting-started/checklist.md
  - The app:
      - Deploy this repository's app: getting-started/deploy.md
      - Measure your own stream: getting-started/measure.md
      - Add your own consumer: getting-started/own-consumer.md
      - Verify shardlane in your account: lab/deploying.md
  - Build:
      - Lambda processor: guides/lambda.md
      - Testing handlers: guides/testing.md
      - Running a CDK app locally: lab/local-stack.md
      - Deploy with the CDK: guides/cdk.md
      - Deploy with TypeScript, SAM or Terraform: guides/sam-and-terraform.md
      - Migrate an existing function: migration/deploying.md
      - Throughput, latency and cost: concepts/choosing-a-consumer.md
  - Operate:
      - Alarm runbooks: operations/runbooks.md
      - Inspecting and redriving records: operations/redriving.md
      - Checking a mapping with stuck and lint: operations/stuck-shards.md
      - Leave, move or replay a consumer: operations/changing-a-consumer.md
      - Upgrading: upgrading.md
      - Upgrade from 0.1 or 0.2: migration/four-stack-app.md
      - Changelog: changelog.md
  - Worker:
      - Long-running worker: guides/worker.md
      - Operating a worker: operations/worker.md
      - Migrating from the Kinesis Client Library: migration/kcl.md
  - Reference:
      - Processor reference: reference/failures.md
      - Settings: reference/settings.md
      - Metrics: reference/metrics.md
      - IAM permissions: reference/iam.md
      - Python API: reference/python-api.md
      - CDK API: reference/cdk-api.md
      - Command line reference: reference/cli.md
      - Experiment fields: reference/experiments.md
  - Lab:
      - Experiments: lab/experiments.md
      - Local Kinesis: lab/local-kinesis.md
      - Benchmarks: benchmarks.md
  - Internals:
      - Architecture: development/architecture.md
      - Parking protocol: development/parking-protocol.md
      - Recovery internals: development/lambda-recovery.md
      - Contributing: contributing.md
