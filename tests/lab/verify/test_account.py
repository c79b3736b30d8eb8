"""``verify --target aws`` against moto and botocore's models. The CDK CLI and the scenario are
replaced here; ``make rehearse`` runs the real CLI against an emulator."""

import io
import json
import os
import signal
import sys
import threading
from contextlib import suppress
from types import SimpleNamespace

import boto3
import pytest
from botocore.exceptions import ClientError
from botocore.stub import Stubber
from moto import mock_aws

from shardlane_cli.common.aws import Clients
from shardlane_lab.cli.main import main
from shardlane_lab.verify import aws, run
from shardlane_lab.verify.aws import DeploymentFailed, TemporaryStack
from shardlane_lab.verify.evidence import Transition
from shardlane_lab.verify.report import redacted

ACCOUNT, REGION = "123456789012", "us-east-1"
BUCKET = f"cdk-hnb659fds-assets-{ACCOUNT}-{REGION}"
BOOTSTRAP = "/cdk-bootstrap/hnb659fds/version"
TEMPLATE = {
    "Resources": {"Queue": {"Type": "AWS::SQS::Queue"}},
    "Outputs": {"NotificationQueueUrl": {"Value": {"Ref": "Queue"}}},
}
OTHERS = ["shardlane-dev", "shardlane-verify-of-another-run"]
DENIED = f"User: arn:aws:sts::{ACCOUNT}:assumed-role/Admin/alice@example.com is not authorized"


@pytest.fixture
def account(monkeypatch, tmp_path):
    """A bootstrapped account with other stacks. ``scenario`` runs while the stack exists."""
    world = SimpleNamespace(commands=[], scenario=lambda stack, evidence: None, exit_code=0)

    def cdk(command, folder, environment):
        world.commands.append(command)
        create(command[command.index("deploy") + 1])
        return world.exit_code

    def synthesize(plan, folder, *_):
        (folder / "manifest.json").write_text('{"minimumCliVersion": "2.1148.0"}')
        return folder

    def scenario(stack, evidence, say):
        return SimpleNamespace(run=lambda: world.scenario(stack, evidence))

    def verify(*words):
        return main(["verify", "--target", "aws", "--out", str(tmp_path), *words])

    monkeypatch.setattr(aws, "_run", cdk)
    monkeypatch.setattr(aws, "POLL_S", 0)
    monkeypatch.setattr(run, "synthesize_stack", synthesize)
    monkeypatch.setattr(run, "Scenario", scenario)
    world.verify = verify
    world.files = lambda: "".join(path.read_text("utf-8") for path in sorted(tmp_path.iterdir()))
    with mock_aws():
        boto3.client("ssm").put_parameter(Name=BOOTSTRAP, Value="28", Type="String")
        s3 = boto3.client("s3")
        s3.create_bucket(Bucket=BUCKET)
        s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
        for name in OTHERS:
            create(name)
        yield world


def create(name):
    for _ in range(2):
        boto3.client("s3").put_object(Bucket=BUCKET, Key=f"{name}/layer.zip", Body=b"")
    boto3.client("cloudformation").create_stack(StackName=name, TemplateBody=json.dumps(TEMPLATE))


def assert_untouched():
    stacks = boto3.client("cloudformation").describe_stacks()["Stacks"]
    assert sorted(each["StackName"] for each in stacks) == OTHERS
    found = boto3.client("s3").list_object_versions(Bucket=BUCKET)
    assert sorted(each["Key"].partition("/")[0] for each in found["Versions"]) == sorted(OTHERS * 2)
    assert not found.get("DeleteMarkers")


def answering(monkeypatch, text):
    terminal = io.StringIO(text)
    terminal.isatty = lambda: True
    monkeypatch.setattr(sys, "stdin", terminal)


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


def denied(operation):
    return ClientError({"Error": {"Code": "AccessDenied", "Message": DENIED}}, operation)


@pytest.fixture
def stack(account):
    given = SimpleNamespace(region=REGION, profile=None, endpoint_url=None)
    return TemporaryStack(Clients(given), "hnb659fds")


@pytest.mark.parametrize("answer", ["\n", "no\n", None])
def test_nothing_is_deployed_without_consent(account, monkeypatch, capsys, answer):
    if answer is not None:
        answering(monkeypatch, answer)
    assert account.verify() == 2
    shown = " ".join(capsys.readouterr().err.split())
    for fact in (f"Account: {ACCOUNT}", f"Region: {REGION}", "40 minutes", "Cost: about $0."):
        assert fact in shown
    assert account.commands == []


def test_an_account_without_a_bootstrap_is_left_alone(account, capsys):
    boto3.client("ssm").delete_parameter(Name=BOOTSTRAP)
    assert account.verify("--yes") == 2
    assert "never bootstraps" in capsys.readouterr().err
    assert account.commands == []


def test_each_run_deploys_and_deletes_only_its_own_stack(account, monkeypatch, capsys):
    answering(monkeypatch, "y\ny\n")
    assert (account.verify(), account.verify()) == (0, 0)
    first, second = account.commands
    assert first[:5] == ["npx", "--yes", "aws-cdk@^2.1148.0", "--no-notices", "deploy"]
    assert first[5] != second[5]
    assert "--all" not in first
    assert "Nothing remains" in capsys.readouterr().err
    assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)
    assert_untouched()


@pytest.mark.parametrize(
    ("scenario", "exit_code"),
    [
        (raising(denied("FilterLogEvents")), 2),
        (raising(KeyboardInterrupt()), 130),
        (lambda *_: signal.raise_signal(signal.SIGTERM), 130),
    ],
)
def test_an_early_end_deletes_the_stack_and_writes_the_report(account, scenario, exit_code):
    account.scenario = scenario
    assert account.verify("--yes") == exit_code
    assert_untouched()
    assert (
        "0 passed, 0 failed, 0 partly checked, 14 not checked\nThe run ended early"
        in account.files()
    )
    assert ACCOUNT not in account.files()
    assert "alice" not in account.files()


@pytest.mark.parametrize("stuck_in", ["deployment", "scenario"])
def test_the_time_limit_deletes_the_stack_and_fails_no_check(account, monkeypatch, stuck_in):
    def hang(*_):
        assert 0 < signal.getitimer(signal.ITIMER_REAL)[0] < 50 * 60
        with suppress(Exception):  # As in botocore's retry loop.
            signal.setitimer(signal.ITIMER_REAL, 0.01)
            threading.Event().wait(60)
        pytest.fail("the run was not interrupted")

    deploy, account.scenario = aws._run, hang
    if stuck_in == "deployment":
        monkeypatch.setattr(aws, "_run", lambda *words: deploy(*words) or hang())
    assert account.verify("--yes") == 2
    assert_untouched()
    assert "14 not checked\nThe run ended early: the time limit of 49 minutes" in account.files()
    assert signal.getsignal(signal.SIGALRM) is signal.SIG_DFL


def test_a_bug_deletes_the_stack_and_keeps_its_traceback(account):
    account.scenario = raising(KeyError(ACCOUNT))
    with pytest.raises(KeyError):
        account.verify("--yes")
    assert_untouched()
    assert ACCOUNT not in account.files()


def test_a_failed_deployment_fails_the_first_assumption(account, monkeypatch, capsys):
    account.exit_code = 1
    monkeypatch.setattr(TemporaryStack, "_list_failures", lambda _: [f"Mapping: {DENIED}"])
    assert account.verify("--yes") == 1
    assert "FAILED          deploy" in account.files()
    assert ACCOUNT not in account.files() + capsys.readouterr().out
    assert_untouched()


def test_a_failure_of_the_cdk_itself_says_nothing_about_the_assumptions(account):
    account.exit_code = 1
    assert account.verify("--yes") == 2
    assert "0 failed, 0 partly checked, 14 not checked" in account.files()
    assert_untouched()


def test_leftover_resources_are_listed_with_their_cleanup_commands(account, capsys):
    def leave(stack, evidence):
        account.name = stack.name
        boto3.client("logs").create_log_group(logGroupName=f"/aws/lambda/{stack.name}-Park")
        stack.clients("s3").delete_objects = raising(denied("DeleteObjects"))
        evidence.lines["Park"].append(f"arn:aws:kinesis:{REGION}:{ACCOUNT}:stream/x")

    account.scenario = leave
    assert account.verify("--yes") == 1
    shown = " ".join(capsys.readouterr().err.replace("\\\n", "").split())
    group, region = f"/aws/lambda/{account.name}-Park", f"--region {REGION}"
    assert f"aws logs delete-log-group --log-group-name {group} {region}" in shown
    assert f"aws s3 rm s3://{BUCKET}/{account.name}/ --recursive {region}" in shown
    assert "Nothing remains" not in shown
    assert "may remain" in account.files()
    assert ACCOUNT not in account.files()


def test_a_second_interrupt_still_starts_the_deletion(account, capsys):
    def interrupt_twice(stack, evidence):
        account.name = stack.name
        stack.clients("cloudformation").describe_stacks = raising(KeyboardInterrupt())
        raise KeyboardInterrupt

    account.scenario = interrupt_twice
    assert account.verify("--yes") == 130
    assert len(boto3.client("cloudformation").describe_stacks()["Stacks"]) == len(OTHERS)
    shown = " ".join(capsys.readouterr().err.replace("\\\n", "").split())
    assert f"aws cloudformation delete-stack --stack-name {account.name}" in shown
    assert "aws s3 rm" in shown


def stubbed(stack, *steps):
    """Each step is a stack status to describe, or ``delete``, or an error code and message."""
    stubber, request = Stubber(stack.clients("cloudformation")), {"StackName": stack.name}
    for step in steps:
        if isinstance(step, tuple):
            stubber.add_client_error(*step, expected_params=request)
        elif step == "delete":
            stubber.add_response("delete_stack", {}, request)
        else:
            described = request | {"StackStatus": step, "CreationTime": "2026-01-01T00:00:00Z"}
            stubber.add_response("describe_stacks", {"Stacks": [described]}, request)
    return stubber


def test_the_deletion_outlasts_a_rollback_throttling_and_one_failure(stack):
    busy = "delete_stack", "ValidationError", "cannot be deleted while in ROLLBACK_IN_PROGRESS"
    throttled = "describe_stacks", "Throttling", "Rate exceeded"
    gone = "describe_stacks", "ValidationError", f"Stack with id {stack.name} does not exist"
    steps = ("ROLLBACK_IN_PROGRESS", busy, "ROLLBACK_COMPLETE", "delete", throttled)
    with stubbed(stack, *steps, "DELETE_FAILED", "delete", "DELETE_IN_PROGRESS", gone) as stubber:
        stack.destroy()
    stubber.assert_no_pending_responses()
    assert stack.leftovers == []


@pytest.mark.parametrize(
    ("steps", "reason"),
    [
        (("DELETE_FAILED", "delete", "DELETE_FAILED", "delete", "DELETE_FAILED"), "DELETE_FAILED"),
        ((("describe_stacks", "ExpiredToken", "The token has expired"),), "ExpiredToken"),
    ],
)
def test_a_stack_that_cannot_be_deleted_remains_listed(stack, steps, reason):
    with stubbed(stack, *steps):
        stack.destroy()
    (leftover,) = stack.leftovers
    assert reason in leftover.reason
    assert leftover.command[-2:] == ["--stack-name", stack.name]


def test_a_failed_deployment_names_its_first_cause(account, stack, tmp_path):
    account.exit_code = 1
    (tmp_path / "manifest.json").write_text("{}")
    event = {"StackId": "s", "EventId": "e", "StackName": "n", "Timestamp": "2026-01-01T00:00:00Z"}
    newest_first = [
        event | {"LogicalResourceId": name, "ResourceStatus": status, "ResourceStatusReason": why}
        for name, status, why in (
            ("Table", "DELETE_COMPLETE", "rolled back"),
            ("Table", "CREATE_FAILED", "cancelled"),
            ("Mapping", "CREATE_FAILED", "no permission"),
        )
    ]
    stubber = stubbed(stack, "ROLLBACK_COMPLETE")
    stubber.add_response("describe_stack_events", {"StackEvents": newest_first})
    with (
        stubber,
        pytest.raises(DeploymentFailed, match=r"^Mapping: no permission; Table: cancelled$"),
    ):
        stack.deploy(tmp_path, None)


def test_only_the_stacks_own_dashboards_and_alarms_are_read(stack):
    cloudwatch = stack.clients("cloudwatch")
    for name, metric in ((stack.name, "Own"), ("shardlane-dev", "Other")):
        widget = {"type": "metric", "properties": {"metrics": [["N", metric, "D", "1"]]}}
        body = json.dumps({"widgets": [widget]})
        cloudwatch.put_dashboard(DashboardName=f"{name}-Stop", DashboardBody=body)
        cloudwatch.put_metric_alarm(
            AlarmName=f"{name}-Stop-dead",
            Namespace="N",
            MetricName=f"{metric}Alarm",
            Statistic="Sum",
            Period=60,
            EvaluationPeriods=1,
            Threshold=1,
            ComparisonOperator="LessThanThreshold",
        )
    assert [each.name for each in stack.metrics()] == ["Own", "OwnAlarm"]
    assert stack.dashboard_messages() == []


def test_dashboard_validation_messages_are_reported(stack):
    name = {"DashboardName": f"{stack.name}-Stop"}
    messages = {"DashboardValidationMessages": [{"DataPath": "/widgets/0", "Message": "ignored"}]}
    with Stubber(stack.clients("cloudwatch")) as stubber:
        stubber.add_response("list_dashboards", {"DashboardEntries": [name]})
        stubber.add_response("get_dashboard", {"DashboardBody": "{}"}, name)
        stubber.add_response("put_dashboard", messages, name | {"DashboardBody": "{}"})
        assert stack.dashboard_messages() == ["/widgets/0: ignored"]


def test_notifications_are_kept_once_in_the_order_of_their_state_changes(stack):
    stack.outputs = {"NotificationQueueUrl": "https://queue"}
    with Stubber(stack.clients("sqs")) as stubber:
        for second, state in ((2, "OK"), (1, "ALARM"), (2, "OK")):
            body = {
                "AlarmName": f"{stack.name}-Stop-dead",
                "NewStateValue": state,
                "StateChangeTime": f"1970-01-01T00:00:0{second}.250+0000",
            }
            message = {"MessageId": "id", "ReceiptHandle": "receipt", "Body": json.dumps(body)}
            stubber.add_response("receive_message", {"Messages": [message]})
            stubber.add_response("delete_message", {})
            stubber.add_response("receive_message", {})
            found = stack.transitions()
    assert found == [Transition(1250, "Stop-dead", "ALARM"), Transition(2250, "Stop-dead", "OK")]


def test_an_interrupt_ends_the_cdk_and_its_children(tmp_path):
    """The child holds the pipe open, so reading it ends only when the child is gone."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)

    def interrupt_and_wait():
        with pipe.open() as reader:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            reader.read()

    thread = threading.Thread(target=interrupt_and_wait, daemon=True)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        aws._run(["sh", "-c", "sleep 0.5; sleep 600 > pipe & wait"], tmp_path, os.environ)
    thread.join(60)
    assert not thread.is_alive()


@pytest.mark.parametrize(
    "text",
    [
        f"https://sqs.{REGION}.amazonaws.com/{ACCOUNT}/queue",
        f"cdk-hnb659fds-assets-{ACCOUNT}-{REGION}",
        f"account%20{ACCOUNT}",
        "arn:aws:iam::210987654321:root",
        "AROAXYKJ4Q5EXAMPLE123:session",
    ],
)
def test_redaction_removes_account_and_role_ids(text):
    assert not any(each in redacted(text, ACCOUNT) for each in (ACCOUNT, "210987654321", "AROAX"))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--profile", "prod"], "require --target aws"),
        (["--yes"], "require --target aws"),
        (["--target", "aws", "--qualifier", "a/b"], "--qualifier must be"),
    ],
)
def test_invalid_options_are_rejected_before_any_request(words, message, capsys):
    assert main(["verify", *words]) == 2
    assert message in capsys.readouterr().err
