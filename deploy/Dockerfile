# The worker image: `docker build -f deploy/Dockerfile --build-arg HANDLERS=FOLDER .`
# HANDLERS is the file or folder in the build context that contains your handler.
FROM public.ecr.aws/docker/library/python:3.13-slim

ARG HANDLERS=examples/worker
WORKDIR /app
COPY pyproject.toml README.md LICENSE /build/
COPY layers/shardlane/python/shardlane /build/layers/shardlane/python/shardlane
COPY cli/shardlane_cli /build/cli/shardlane_cli
COPY stacks/constructs /build/stacks/constructs
RUN pip install --no-cache-dir "/build[cli,prometheus]" && rm -rf /build
COPY ${HANDLERS} /app/

# The task's file system is read-only.
ENV PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
# Return large buffers to the system, which halves memory use after a burst.
ENV MALLOC_ARENA_MAX=2 MALLOC_MMAP_THRESHOLD_=131072
USER 65532:65532
# Run as PID 1 so that SIGTERM starts a graceful shutdown.
ENTRYPOINT ["shardlane", "consume"]
