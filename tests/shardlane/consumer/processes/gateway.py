"""Credential services on loopback, and a proxy that authorizes requests to the local services."""

import hashlib
import http.client
import json
import threading
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from botocore.credentials import SSOProvider

ROLE = "arn:aws:iam::123456789012:role/reader"
SOURCES = ("role profile", "web identity", "container", "sso", "credential_process")
SECRET_KEY, IDENTITY_TOKEN = "dummy-secret-key", "dummy-identity-token"
_BASE = "[profile base]\naws_access_key_id = base\naws_secret_access_key = base\n"
_START_URL = "https://sso.invalid/start"
_TRANSACTION_ACTIONS = {"ConditionCheck": "ConditionCheckItem"} | {
    name: f"{name}Item" for name in ("Put", "Update", "Delete")
}


class Gateway:
    """Kinesis and DynamoDB accept only the session tokens that the credential services issued."""

    def __init__(self, services, folder):
        self.services, self.folder = services, folder
        self.url = ""
        self.lifetime = timedelta(hours=1)
        self.fail = lambda action, table: None
        """Returns the status, code and message with which to reject an IAM action, or None."""
        self.accepted = []
        """The operation and the session token of each request that was passed on."""
        self.expired_requests = 0
        self.issued = 0
        self._valid = set()
        self._generation = 0

    @property
    def token(self):
        return f"session-token-{self._generation}"

    def rotate(self, *, revoke):
        """Issue other credentials from now on. ``revoke`` rejects the earlier ones as expired."""
        self._generation += 1
        credentials = self.credentials() | {"Version": 1}
        (self.folder / "next.json").write_text(json.dumps(credentials))
        (self.folder / "next.json").replace(self.folder / "process.json")
        self._valid = {self.token} | (set() if revoke else self._valid)

    def credentials(self):
        return {
            "AccessKeyId": f"key{self._generation}",
            "SecretAccessKey": SECRET_KEY,
            "SessionToken": self.token,
            "Expiration": f"{datetime.now(UTC) + self.lifetime:%Y-%m-%dT%H:%M:%SZ}",
        }

    def use(self, source, monkeypatch, more_config=""):
        """Make ``source`` the only source of credentials in this process."""
        self.rotate(revoke=True)
        config, variables = self._settings(source, monkeypatch)
        (self.folder / "config").write_text(f"{_BASE}[default]\n{config}{more_config}")
        variables |= {"AWS_CONFIG_FILE": self.folder / "config", "AWS_ENDPOINT_URL": self.url}
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))
        monkeypatch.setattr("boto3.DEFAULT_SESSION", None)

    def _settings(self, source, monkeypatch):
        if source == "role profile":
            return f"role_arn = {ROLE}\nsource_profile = base\n", {}
        if source == "web identity":
            (token := self.folder / "identity").write_text(IDENTITY_TOKEN)
            return "", {"AWS_ROLE_ARN": ROLE, "AWS_WEB_IDENTITY_TOKEN_FILE": token}
        if source == "container":
            return "", {"AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{self.url}/container"}
        if source == "credential_process":
            return f"credential_process = cat '{self.folder / 'process.json'}'\n", {}
        (cache := self.folder / ".aws/sso/cache").mkdir(parents=True)  # For a child with this HOME.
        monkeypatch.setattr(SSOProvider, "_SSO_TOKEN_CACHE_DIR", str(cache))
        cached = cache / f"{hashlib.sha1(_START_URL.encode()).hexdigest()}.json"
        login = {"accessToken": IDENTITY_TOKEN, "expiresAt": "2099-01-01T00:00:00Z"}
        cached.write_text(json.dumps(login))
        account = "sso_region = us-east-1\nsso_account_id = 123456789012\nsso_role_name = reader\n"
        return f"sso_start_url = {_START_URL}\n{account}", {}

    def rejection(self, service, operation, request, token):
        if token not in self._valid:
            self.expired_requests += 1
            return 400, "ExpiredTokenException", "The security token is expired"
        actions = [(operation, request.get("TableName"))]
        if operation == "BatchGetItem":
            actions = [(operation, table) for table in request["RequestItems"]]
        elif operation == "TransactWriteItems":
            writes = [write for item in request["TransactItems"] for write in item.items()]
            actions = [(_TRANSACTION_ACTIONS[kind], each["TableName"]) for kind, each in writes]
        failures = (self.fail(f"{service}:{action}", table) for action, table in actions)
        return next(filter(None, failures), None)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        gateway = self.server.gateway
        if failure := gateway.fail("credentials", None):
            return self._send(failure[0], failure[2])
        found = gateway.credentials()
        if self.path == "/container":
            return self._send(200, json.dumps(found | {"Token": found["SessionToken"]}))
        role = {name[0].lower() + name[1:]: value for name, value in found.items()}
        role["expiration"] = int(datetime.fromisoformat(found["Expiration"]).timestamp() * 1000)
        return self._send(200, json.dumps({"roleCredentials": role}))

    def do_POST(self):
        gateway, body = self.server.gateway, self.rfile.read(int(self.headers["Content-Length"]))
        if "X-Amz-Target" not in self.headers:
            return self._assume_role(parse_qs(body.decode())["Action"][0])
        prefix, operation = self.headers["X-Amz-Target"].split(".")
        service, token = prefix.partition("_")[0].lower(), self.headers["X-Amz-Security-Token"]
        if failure := gateway.rejection(service, operation, json.loads(body), token):
            return self._send(failure[0], json.dumps({"__type": failure[1], "message": failure[2]}))
        gateway.accepted.append((operation, token))
        return self._forward(
            gateway.services.variables[f"AWS_ENDPOINT_URL_{service.upper()}"], body
        )

    def _assume_role(self, action):
        gateway = self.server.gateway
        if failure := gateway.fail(f"sts:{action}", None):
            error = f"<Code>{failure[1]}</Code><Message>{failure[2]}</Message>"
            return self._send(failure[0], f"<ErrorResponse><Error>{error}</Error></ErrorResponse>")
        gateway.issued += 1
        fields = "".join(f"<{name}>{x}</{name}>" for name, x in gateway.credentials().items())
        result = f"<{action}Result><Credentials>{fields}</Credentials></{action}Result>"
        return self._send(200, f"<{action}Response>{result}</{action}Response>")

    def _forward(self, url, body):
        with closing(http.client.HTTPConnection(urlsplit(url).netloc)) as upstream:
            upstream.request("POST", "/", body, dict(self.headers))
            with upstream.getresponse() as response:
                self.send_response(response.status)
                self.send_header("Content-Type", response.headers["Content-Type"])
                self.send_header("Transfer-Encoding", "chunked")
                self.end_headers()
                while chunk := response.read1():
                    self.wfile.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))
                self.wfile.write(b"0\r\n\r\n")

    def _send(self, status, text):
        self.send_response(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    def handle(self):
        with suppress(OSError, http.client.HTTPException):  # Either side can close a subscription.
            super().handle()

    def log_message(self, *_):
        pass


@contextmanager
def serving_gateway(services, folder):
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.gateway = gateway = Gateway(services, folder)
        gateway.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield gateway
        finally:
            server.shutdown()
