"""A tenant's view: Keyspace resources, and clients that have only a Secret."""

import base64
import http.client
import json
import ssl
import tempfile
from pathlib import Path

from launcher import Failed, run, until
from rig import Object, Rig

API = "/apis/pontoon.dev/v1alpha1"


class Client:
    """Calls a keyspace with the contents of one Secret."""

    def __init__(self, rig: Rig, namespace: str, secret: str, files: tuple[str, str, str] = ("ca.crt", "tls.crt", "tls.key")) -> None:
        self.directory = Path(tempfile.mkdtemp(dir=rig.directory))
        self.data = rig.write_secret(namespace, secret, self.directory)
        self.endpoint = self.data["endpoints"]
        self.ca, self.certificate, self.key = (self.directory / file for file in files)

    def connect(self) -> http.client.HTTPSConnection:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.ca)
        tls.load_cert_chain(self.certificate, self.key)
        return http.client.HTTPSConnection(self.endpoint.removeprefix("https://"), context=tls, timeout=30)

    def call(self, path: str, body: Object) -> Object:
        connection = self.connect()
        try:
            connection.request("POST", f"/v3/{path}", json.dumps(body))
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status != 200:
            raise Failed(f"{path}: {response.status} {text}")
        result: Object = json.loads(text)
        return result

    def put(self, key: str, value: str) -> int:
        """Returns the new revision."""
        body = {"key": base64.b64encode(key.encode()).decode(), "value": base64.b64encode(value.encode()).decode()}
        return int(self.call("kv/put", body)["header"]["revision"])

    def get(self, key: str) -> str | None:
        found = self.call("kv/range", {"key": base64.b64encode(key.encode()).decode()}).get("kvs")
        return base64.b64decode(found[0]["value"]).decode(errors="replace") if found else None

    def is_accepted(self) -> bool:
        try:
            self.get("any")
        except (Failed, OSError, http.client.HTTPException):
            return False
        return True

    def etcdctl(self, *command: str) -> str:
        flags = [f"--endpoints={self.endpoint}", f"--cacert={self.ca}", f"--cert={self.certificate}", f"--key={self.key}"]
        return run("etcdctl", *flags, "--dial-timeout=30s", "--command-timeout=30s", *command)


class EtcdctlClient(Client):
    """For keyspaces with authentication: as in etcd, the JSON gateway does not take the user from a certificate."""

    def put(self, key: str, value: str) -> int:
        return int(json.loads(self.etcdctl("put", key, value, "--write-out=json"))["header"]["revision"])

    def get(self, key: str) -> str | None:
        return self.etcdctl("get", key, "--print-value-only").strip() or None


def manifest(name: str, namespace: str = "team-a", **spec: object) -> Object:
    resource: Object = {"apiVersion": "pontoon.dev/v1alpha1", "kind": "Keyspace", "metadata": {"name": name, "namespace": namespace}}
    return resource | ({"spec": spec} if spec else {})


class Keyspace:
    """A resource, which the constructor creates."""

    def __init__(self, rig: Rig, name: str, namespace: str = "team-a", **spec: object) -> None:
        self.rig, self.name, self.namespace = rig, name, namespace
        self.path = f"{API}/namespaces/{namespace}/keyspaces/{name}"
        rig.api.call("POST", f"{API}/namespaces/{namespace}/keyspaces?fieldValidation=Strict", manifest(name, namespace, **spec))

    def status(self) -> Object:
        status: Object = self.rig.api.call("GET", self.path).get("status", {})
        return status

    def wait(self, reason: str = "Ready", condition: str = "Ready") -> Object:
        """Waits until a condition of the current generation has this reason, and returns the status."""

        def status() -> Object:
            resource = self.rig.api.call("GET", self.path)
            status: Object = resource.get("status", {})
            wanted = (condition, reason, resource["metadata"]["generation"])
            if wanted not in [(it["type"], it["reason"], it["observedGeneration"]) for it in status.get("conditions", [])]:
                raise Failed(str(status.get("conditions")))
            return status

        return until(f"{self.name} to be {reason}", status)

    def client(self, kind: type[Client] = Client) -> Client:
        client = kind(self.rig, self.namespace, self.wait()["secretName"])
        # A store may apply the new certificate a moment after the one that the controller called.
        until(f"the credentials of {self.name}", client.is_accepted)
        return client

    def change(self, **spec: object) -> None:
        self.rig.api.call("PATCH", self.path, {"spec": spec})

    def describe(self) -> Object:
        return self.rig.pontoon("keyspace", "describe", self.status()["keyspaceName"])

    def delete(self) -> None:
        self.rig.api.call("DELETE", self.path)
        self.wait_until_gone()

    def wait_until_gone(self) -> None:
        until(f"the deletion of {self.name}", lambda: not self.rig.api.find(self.path))
