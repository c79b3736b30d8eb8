"""The report of a verification, in a form that can be attached to a public bug report."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from shardlane_cli.common.terminal import wrap_text
from shardlane_cli.common.text import printable
from shardlane_lab.verify.checks import ASSUMPTIONS, Finding
from shardlane_lab.verify.evidence import Evidence

PASSED, FAILED, NOT_CHECKED = "passed", "failed", "not checked"
PARTLY_CHECKED = "partly checked"
_STATUS = {True: PASSED, False: FAILED, None: NOT_CHECKED}
_IDENTIFYING = (
    (r"\b(assumed-role|federated-user|user)/[^\s\"']+", r"\1/NAME"),
    (r"\b(?:AKIA|ASIA|AROA|AIDA)[A-Z0-9]{12,}", "KEY"),  # These IDs encode the account ID.
    (r"(?<!\d)(?<!shardId-)\d{12}(?!\d)", "ACCOUNT"),
)


def status_of(findings: Iterable[Finding]) -> str:
    """Returns the overall status of an assumption's findings. It passes only if every finding was
    checked and holds."""
    outcomes = {_STATUS[finding.holds] for finding in findings}
    if FAILED in outcomes:
        return FAILED
    return outcomes.pop() if len(outcomes) == 1 else PARTLY_CHECKED


def statuses(evidence: Evidence) -> dict[str, str]:
    return {assumption.id: status_of(assumption.findings(evidence)) for assumption in ASSUMPTIONS}


def report(heading: str, evidence: Evidence, problems: Sequence[str], account: str) -> str:
    lines = [heading, ""]
    for assumption in ASSUMPTIONS:
        findings = assumption.findings(evidence)
        lines.append(f"{status_of(findings).upper():<15} {assumption.id}: {assumption.text}")
        for finding in findings:
            text = redacted(
                f"{_STATUS[finding.holds]}: {finding.claim} ({finding.observed})", account
            )
            lines.append(wrap_text(text, first="  - ", indent="    ", columns=100))
    outcomes = list(statuses(evidence).values())
    counts = (
        f"{outcomes.count(status)} {status}"
        for status in (PASSED, FAILED, PARTLY_CHECKED, NOT_CHECKED)
    )
    lines += ["", ", ".join(counts)]
    lines += [printable(redacted(problem, account)) for problem in problems]
    return "\n".join(lines) + "\n"


def function_logs(evidence: Evidence, account: str) -> str:
    lines = (f"{label} {line}\n" for label, log in evidence.lines.items() for line in log)
    return redacted("".join(lines), account)


def redacted(text: str, account: str) -> str:
    """Removes the ID of this and any other account, and the names of people and credentials."""
    for pattern, replacement in _IDENTIFYING:
        text = re.sub(pattern, replacement, text)
    return text.replace(account, "ACCOUNT") if account else text
