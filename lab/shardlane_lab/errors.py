"""The errors that the lab reports to the user.

LabError
├── ExperimentError        an experiment file is invalid
├── AssemblyError          the CDK app could not be synthesized
├── ProcessError           a child process failed
├── TemplateError          a template cannot be run locally
├── UnknownFunction        the template has no function with the requested name
├── MappingError           a mapping parameter is outside the service's range
├── FilterError            Lambda would reject a filter pattern
├── MappingFailed          a mapping can no longer read its stream
├── FailuresIgnored        a handler reports failures to a mapping that does not read them
└── InvocationRefused      Lambda rejected an invocation (throttled or too large) without running
                           the function, and a mapping retries the invocation
"""

from __future__ import annotations

from collections.abc import Iterable

from shardlane.errors import ShardlaneError

EXTRAS = {
    **dict.fromkeys(("awslambdaric", "boto3", "moto", "werkzeug", "yaml"), "up"),
    **dict.fromkeys(("jinja2", "markdown_it", "markupsafe", "matplotlib"), "lab"),
    **dict.fromkeys(("aws_cdk", "constructs", "numpy", "rich"), "lab"),
}
"""The package extra that installs each optional module."""


class LabError(ShardlaneError):
    """An error for the user. The command prints the message and exits with status 2."""


class ExperimentError(LabError):
    """An experiment file is invalid.

    The message names the file, field, value and allowed values.
    """


class AssemblyError(LabError):
    """The CDK app could not be synthesized, or the given folder is not a cloud assembly."""


class ProcessError(LabError):
    """A child process failed or did not start. The message names the process and the problem."""


class TemplateError(LabError):
    """A template cannot be run locally. The message names the resource and the problem."""


class UnknownFunction(LabError):
    """The template has no function with the requested name. The message lists its functions."""

    def __init__(self, name: str, known: Iterable[str]) -> None:
        choices = ", ".join(sorted(known)) or "none"
        super().__init__(f"no function named {name!r} in the template; choose from: {choices}")


class MappingError(LabError):
    """A mapping parameter is invalid. The message names the parameter, value and allowed range."""


class FilterError(LabError):
    """A filter pattern is invalid. The message names the pattern and the problem."""


class MappingFailed(LabError):
    """A mapping cannot read its stream.

    The message names the function, the event source and the service error, which is also the
    exception's cause.
    """


class FailuresIgnored(LabError):
    """A handler reported failures to a mapping that ignores them.

    ``reported`` is the handler's ``batchItemFailures``.
    """

    def __init__(self, reported: object) -> None:
        super().__init__(
            f"the handler reported failures that the mapping ignores: {reported}. Without "
            "ReportBatchItemFailures, Lambda treats the whole batch as processed and the "
            "records are lost: set report_batch_item_failures=True"
        )


class InvocationRefused(LabError):
    """Lambda rejected an invocation without running the function.

    ``code`` is ``TooManyRequestsException`` or ``RequestEntityTooLargeException``.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
