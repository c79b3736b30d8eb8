"""Builds a staged image with buildah, and runs it with bubblewrap as ECS would run its task."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import uuid
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.stacks.worker_task import container, image_source


class BuildError(Exception):
    """buildah failed. The message is its output."""


def buildah(*words):
    done = subprocess.run(
        ["buildah", *map(str, words)], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise BuildError(done.stdout + done.stderr)
    return done.stdout.strip()


class Task:
    """The container of a template. Each command runs as PID 1, and shares the host's network."""

    def __init__(self, definition, root, config, volumes):
        self.definition, self.root, self.config = definition, root, config
        self._mounts = []
        for mount in definition.get("MountPoints", []):
            path, volume = mount["ContainerPath"], volumes / mount["SourceVolume"]
            volume.mkdir(0o755)
            # ECS copies a folder's files, owner and permissions only if the image has its VOLUME.
            if path in config.get("Volumes", {}):
                shutil.copytree(f"{root}{path}", volume, dirs_exist_ok=True)
                status = Path(f"{root}{path}").stat()
                os.chown(volume, status.st_uid, status.st_gid)
            self._mounts += ["--ro-bind" if mount["ReadOnly"] else "--bind", volume, path]

    def start(self, command, variables=None, **options):
        user, group = self.definition["User"].split(":")
        bind = "--ro-bind" if self.definition["ReadonlyRootFilesystem"] else "--bind"
        sandbox = [
            *(shutil.which("bwrap"), bind, self.root, "/", "--proc", "/proc", "--dev", "/dev"),
            *("--unshare-pid", "--as-pid-1", "--chdir", self.config["WorkingDir"], *self._mounts),
            *("--cap-add", "CAP_SETUID", "--cap-add", "CAP_SETGID"),
            *("setpriv", "--reuid", user, "--regid", group, "--clear-groups"),
        ]
        environment = dict(each.split("=", 1) for each in self.config["Env"])
        environment |= {"AWS_EC2_METADATA_DISABLED": "true"} | (variables or {})
        return subprocess.Popen([*sandbox, *command], env=environment, text=True, **options)

    def run(self, *command):
        """Returns the command's exit code and output."""
        with self.start(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            output, _ = process.communicate(timeout=120)
        return process.returncode, output.strip()

    @contextmanager
    def running(self, arguments, variables, **options):
        """Runs the image's entry point, and kills it at the end unless it has exited."""
        with self.start([*self.config["Entrypoint"], *arguments], variables, **options) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    send(process, signal.SIGKILL)


def send(process, number):
    """Sends a signal to the container's main process, which is the child of bubblewrap."""
    os.kill(int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()), number)


@contextmanager
def built_task(app, build_arguments=None):
    """Builds the image for this machine's platform, by default with the CDK's build arguments."""
    source, name = image_source(app), f"shardlane-test-{uuid.uuid4().hex}"
    context = app.folder / source["directory"]
    arguments = build_arguments or source.get("dockerBuildArgs", {})
    options = [f"--build-arg={key}={value}" for key, value in arguments.items()]
    options += ["--isolation=chroot", "--pull-never", "--tag", name]
    with ExitStack() as closing:
        buildah("build", *options, "--file", context / source["dockerFile"], context)
        closing.callback(buildah, "rmi", name)
        instance = buildah("from", "--pull-never", name)
        closing.callback(buildah, "rm", instance)
        config = json.loads(buildah("inspect", instance))["OCIv1"]["config"]
        volumes = Path(closing.enter_context(tempfile.TemporaryDirectory()))
        yield Task(container(app), buildah("mount", instance), config, volumes)
