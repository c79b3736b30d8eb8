# The worker image: `docker build --platform linux/arm64 -f deploy/Dockerfile --build-arg HANDLERS=FOLDER .`
# The platform must match the stage's `architecture`, so use linux/amd64 for x86_64.
# HANDLERS is the file or folder in the build context that contains your handler.
# To install its packages, add `--build-arg REQUIREMENTS=requirements.txt`, a path inside that folder.
FROM public.ecr.aws/docker/library/python:3.13-slim

ARG HANDLERS=examples/worker
WORKDIR /app
COPY pyproject.toml README.md LICENSE /build/
COPY layers/shardlane/python/shardlane /build/layers/shardlane/python/shardlane
COPY cli/shardlane_cli /build/cli/shardlane_cli
COPY stacks/constructs /build/stacks/constructs
RUN pip install --no-cache-dir "/build[cli,prometheus]" && rm -rf /build
COPY ${HANDLERS} /app/

# Name the installed shardlane again, so that a conflict with its dependencies fails the build.
# With --no-require-hashes, pip checks the hashes that the file has, and accepts shardlane without one.
ARG REQUIREMENTS=
RUN if [ -n "$REQUIREMENTS" ]; then \
      pip install --no-cache-dir "pip>=26.2" && \
      pip install --no-cache-dir --no-require-hashes --requirement "$REQUIREMENTS" \
        "shardlane[cli,prometheus]==$(shardlane --version | cut -d ' ' -f 2)"; \
    fi

# The task runs as another user, who must be able to read the handler despite the local umask.
RUN chmod -R a+rX /app
# Some packages look up the user's name, or write a cache to its home.
RUN echo "worker:x:65532:65532::/tmp:/usr/sbin/nologin" >> /etc/passwd && echo "worker:x:65532:" >> /etc/group
# ECS gives a task's volume the owner and permissions of a folder that the image declares as a VOLUME.
RUN chown 65532:65532 /tmp && chmod 1777 /tmp
VOLUME ["/tmp"]

# The rest of the task's file system is read-only.
ENV PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
# Return large buffers to the system, which halves memory use after a burst.
ENV MALLOC_ARENA_MAX=2 MALLOC_MMAP_THRESHOLD_=131072
USER 65532:65532
# Run as PID 1 so that SIGTERM starts a graceful shutdown.
ENTRYPOINT ["shardlane", "consume"]
