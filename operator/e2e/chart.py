"""The chart's upgrades and its maintenance pod, with the real StatefulSet and disruption controllers.

No kubelet runs, so the test writes each pod's status. Only the rig's own release has real stores; the others have a namespace of
their own.
"""

import signal
import socket
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

from launcher import Failed, Process, run, until
from rig import CHART, FOUNDER_ADDRESSES, STORES, Object, Rig, decode

# The last release whose StatefulSet had rolling updates, and whose `helm template` generated the CAs.
RELEASE_0_1 = "7436f613"
# The last release in which Helm issued the certificates.
RELEASE_0_3 = "0ec00dae"


class Release:
    def __init__(self, rig: Rig, namespace: str) -> None:
        self.rig, self.namespace = rig, namespace
        self.path = f"/api/v1/namespaces/{namespace}"
        if namespace != STORES:
            rig.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})

    def helm(self, *command: str | Path) -> str:
        return run("helm", *command, f"--namespace={self.namespace}")

    def apply(self, chart: Path, *flags: str) -> None:
        rendered = self.helm("template", "pontoon", chart, "--kube-version=1.34.0", *flags)
        run("kubectl", "apply", f"--namespace={self.namespace}", "--filename=-", stdin=rendered)

    def secret(self, name: str) -> dict[str, str]:
        return decode(self.rig.api.call("GET", f"{self.path}/secrets/{name}"))

    def start_maintenance(self) -> Process:
        deployment = self.rig.api.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/deployments/pontoon-maintenance")
        spec = deployment["spec"]["template"]["spec"]
        # Every release asks the rig's stores for permits. They know no store of another release, so its pods need none.
        container = spec["containers"][0]
        container["args"] = [it.replace(f"--endpoint=pontoon.{self.namespace}.", f"--endpoint=pontoon.{STORES}.") for it in container["args"]]
        return self.rig.container(self.namespace, spec, container, namespace=self.namespace)()

    def start_rollout_report(self) -> Process:
        deployment = self.rig.api.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/deployments/pontoon-rollout")
        spec = deployment["spec"]["template"]["spec"]
        self.report_port = spec["containers"][0]["readinessProbe"]["tcpSocket"]["port"]
        return self.rig.container(f"{self.namespace}-rollout", spec, spec["containers"][0], namespace=self.namespace)()

    def reports_completion(self) -> bool:
        """Runs the readiness probe of the pod that reports the rollout."""
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.report_port)) == 0

    def uninstall(self) -> None:
        """Removes the release and its pods, for which no garbage collector runs."""
        self.helm("uninstall", "pontoon")
        self.rig.api.call("DELETE", f"{self.path}/pods?gracePeriodSeconds=0")

    def wait_for_log(self, text: str, pod: str = "") -> None:
        until(f"`{text}` in the log", lambda: text in (self.rig.directory / f"{pod or self.namespace}.log").read_text())

    def images(self) -> list[str]:
        return [pod["spec"]["containers"][0]["image"] for pod in self.rig.api.call("GET", f"{self.path}/pods")["items"]]

    def set_ready(self, ordinal: int | str, is_ready: bool) -> None:
        status: Object = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        until("the pod", lambda: self.rig.api.call("PATCH", f"{self.path}/pods/pontoon-{ordinal}/status", {"status": status}))

    def set_crashing(self, ordinal: int) -> None:
        container = {"name": "pontoon", "image": "pontoon", "imageID": "", "ready": False, "restartCount": 3}
        status: Object = {"containerStatuses": [{**container, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]}
        self.set_ready(ordinal, False)
        self.rig.api.call("PATCH", f"{self.path}/pods/pontoon-{ordinal}/status", {"status": status})

    def assert_verifies(self, name: str) -> None:
        directory = self.rig.directory / "verified"
        self.rig.write_secret(self.namespace, name, directory)
        run("openssl", "verify", "-purpose", "sslclient", "-CAfile", directory / "ca.crt", directory / "tls.crt")


def earlier_chart(rig: Rig, commit: str = RELEASE_0_1) -> Path:
    archive = subprocess.run(["git", "-C", CHART.parents[2], "archive", f"--prefix={commit}/", commit, "deploy"], capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", rig.directory], input=archive.stdout, check=True)
    return rig.directory / commit / "deploy" / "helm" / "pontoon"


def store_certificates(rig: Rig) -> None:
    """The certificates that Helm issued for release 0.3 survive its upgrades, and the maintenance pod renews them."""
    release = Release(rig, "renewed")
    release.helm("install", "pontoon", earlier_chart(rig, RELEASE_0_3), "--skip-crds")
    names = [f"pontoon-{name}" for name in ["admin", "client-tls", "peer-tls", "client-ca", "peer-ca"]]
    before = [release.secret(name) for name in names]
    for _ in range(2):
        release.helm("upgrade", "pontoon", CHART, "--reuse-values")
        rig.issue_certificates(release.namespace)
        assert [release.secret(name) for name in names] == before
    assert "kind: Secret" not in release.helm("get", "manifest", "pontoon")

    # A certificate of the same CA and lifetime, of which 30 days are left.
    directory = rig.directory / "aged"
    rig.write_secret(release.namespace, "pontoon-client-ca", directory)
    (directory / "index").touch()
    settings = f"database={directory}/index\nnew_certs_dir={directory}\nrand_serial=yes\ndefault_md=sha256\npolicy=any\n[any]\nCN=supplied"
    (directory / "config").write_text(f"[ca]\ndefault_ca=own\n[own]\n{settings}")
    request = run("openssl", "req", "-new", "-key", "/dev/stdin", "-subj", "/CN=admin", stdin=before[0]["tls.key"])
    dates = [(datetime.now(UTC) + timedelta(days=days)).strftime("%Y%m%d%H%M%SZ") for days in (-335, 30)]
    signer = ["-config", directory / "config", "-cert", directory / "tls.crt", "-keyfile", directory / "tls.key"]
    aged = run("openssl", "ca", "-batch", "-notext", *signer, "-startdate", dates[0], "-enddate", dates[1], "-in", "/dev/stdin", stdin=request)
    rig.api.call("PATCH", f"{release.path}/secrets/pontoon-admin", {"stringData": {"tls.crt": aged}})
    rig.issue_certificates(release.namespace)
    renewed = release.secret("pontoon-admin")
    run("openssl", "x509", "-checkend", 364 * 86_400, stdin=renewed["tls.crt"])
    release.assert_verifies("pontoon-admin")
    release.helm("upgrade", "pontoon", CHART, "--reuse-values")
    assert [release.secret(name) for name in names] == [renewed, *before[1:]]
    release.uninstall()


def gitops(rig: Rig) -> None:
    """Under `helm template | kubectl apply`, the CAs are created once and are never replaced by accident."""
    fresh = Release(rig, "fresh")
    fresh.apply(CHART)
    pod = fresh.start_maintenance()
    first = until("the certificates", lambda: fresh.secret("pontoon-peer-tls") and fresh.secret("pontoon-client-tls"))
    fresh.assert_verifies("pontoon-client-tls")
    pod.kill()
    rig.api.call("DELETE", f"{fresh.path}/secrets/pontoon-peer-ca")
    fresh.apply(CHART, "--set=image.tag=next")
    (rig.directory / "fresh.log").unlink()
    pod = fresh.start_maintenance()
    fresh.wait_for_log("pontoon-client-ca are up to date")
    fresh.wait_for_log("restore the Secret")
    assert fresh.secret("pontoon-client-tls") == first and not rig.api.find(f"{fresh.path}/secrets/pontoon-peer-ca")
    pod.kill()

    upgraded = Release(rig, "upgraded")
    upgraded.apply(earlier_chart(rig))
    before = upgraded.secret("pontoon-client-tls")
    upgraded.apply(CHART, "--set=tls.extraDnsNames={etcd.example}")
    pod = upgraded.start_maintenance()
    after = until("the new name", lambda: it if (it := upgraded.secret("pontoon-client-tls"))["tls.crt"] != before["tls.crt"] else None)
    assert after["ca.crt"] == before["ca.crt"]
    upgraded.assert_verifies("pontoon-client-tls")
    pod.kill()


def rollout(rig: Rig) -> None:
    """An upgrade from the earlier chart replaces no pod while another is unready, and reports that. Then the release changes its CA."""
    controllers = rig.api.component("kube-controller-manager", "--leader-elect=false", "--controllers=statefulset,disruption,serviceaccount")
    release = Release(rig, "rolled")
    release.helm("install", "pontoon", earlier_chart(rig), "--skip-crds", "--set=image.tag=old")
    for ordinal in range(3):
        release.set_ready(ordinal, ordinal > 0)
    before = release.secret("pontoon-client-tls")
    release.helm("upgrade", "pontoon", CHART, "--reuse-values", "--set=image.tag=new,rollout.guardEvictions=false")
    assert release.secret("pontoon-client-tls") == before
    pod = release.start_maintenance()
    release.wait_for_log("waits for pontoon-0")
    report = release.start_rollout_report()
    release.wait_for_log("in progress: outdated: pontoon-0, pontoon-1, pontoon-2", "rolled-rollout")
    assert release.images() == ["pontoon:old"] * 3
    release.set_ready(0, True)
    for ordinal in (2, 1, 0):
        wanted = ["pontoon:old"] * ordinal + ["pontoon:new"] * (3 - ordinal)
        until(f"the images {wanted}", lambda wanted=wanted: release.images() == wanted)  # type: ignore[misc]
        assert not release.reports_completion()
        release.set_ready(ordinal, True)
    until("the report", release.reports_completion)
    pod.kill()
    run("kubectl", "rollout", "restart", "--namespace=rolled", "statefulset/pontoon")
    until("the next rollout", lambda: not release.reports_completion())
    report.kill()
    controllers.kill()

    ca, key = rig.directory / "ca.crt", rig.directory / "ca.key"
    run("kubectl", "create", "secret", "tls", "own-ca", "--namespace=rolled", f"--cert={ca}", f"--key={key}")
    switch = ["upgrade", "pontoon", str(CHART), "--reuse-values", "--set=tls.caSecrets.client=own-ca"]
    try:
        release.helm(*switch)
    except Failed as error:
        assert "first add it to tls.alsoTrusted" in str(error), error
    else:
        raise AssertionError("the CA was replaced before it was trusted")
    release.helm("upgrade", "pontoon", CHART, "--reuse-values", f"--set-file=tls.alsoTrusted.client={ca}")
    rig.issue_certificates(release.namespace)
    release.helm(*switch, "--set=tls.alsoTrusted.client=")
    rig.issue_certificates(release.namespace)
    assert release.secret("pontoon-admin")["ca.crt"] == ca.read_text()
    release.assert_verifies("pontoon-admin")


def corrected_upgrade(rig: Rig) -> None:
    """An upgrade replaces crashing pods, although the disruption budget allows no eviction."""
    controllers = rig.api.component("kube-controller-manager", "--leader-elect=false", "--controllers=statefulset,disruption,serviceaccount")
    release = Release(rig, "mistyped")
    release.helm("install", "pontoon", CHART, "--skip-crds", "--set=image.tag=broken,rollout.guardEvictions=false")
    for ordinal in range(3):
        release.set_crashing(ordinal)
    release.helm("upgrade", "pontoon", CHART, "--reuse-values", "--set=image.tag=new")
    pod = release.start_maintenance()
    for ordinal in range(3):
        wanted = ["pontoon:new"] * (ordinal + 1) + ["pontoon:broken"] * (2 - ordinal)
        until(f"the images {wanted}", lambda wanted=wanted: release.images() == wanted)  # type: ignore[misc]
        release.set_ready(ordinal, False)
    pod.kill()
    controllers.kill()
    release.uninstall()


def evictions(rig: Rig) -> None:
    """Evictions and the rollout wait for the stores' permit, although every pod is ready."""
    release = Release(rig, STORES)
    controllers = rig.api.component("kube-controller-manager", "--leader-elect=false", "--controllers=statefulset,disruption,serviceaccount")
    for zone in range(len(FOUNDER_ADDRESSES)):
        release.set_ready(f"z{zone}-0", True)
    service = rig.api.call("GET", f"{release.path}/services/pontoon-maintenance")
    run("ip", "address", "add", f"{service['spec']['clusterIP']}/32", "dev", "lo")
    maintenance = release.start_maintenance()

    def evict(pod: str, *dry_run: str) -> str:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}, "deleteOptions": {"dryRun": dry_run}}
        try:
            rig.api.call("POST", f"{release.path}/pods/{pod}/eviction", eviction)
        except Failed as error:
            return str(error)
        return "evicted"

    def permits() -> list[str]:
        problems = rig.pontoon("status", "--problems")["problems"]
        return [store for problem in problems if problem["name"] == "maintenance-permit" for store in problem["stores"]]

    def uid(pod: str) -> str:
        return str(rig.api.call("GET", f"{release.path}/pods/{pod}")["metadata"]["uid"])

    # With HTTP/2, curl may fail if the response arrives before it has sent the body.
    options = ["--silent", "--insecure", "--http1.1", "--noproxy", "*", "--data", "{}", "--write-out", "%{http_code}"]
    stranger = until("the webhook", lambda: run("curl", *options, "https://127.0.0.1:8443/"), 0.5)
    assert stranger == "400", stranger
    until("a dry run", lambda: evict("pontoon-z1-0", "All") == "evicted", 0.5)
    assert permits() == []

    first = uid("pontoon-z1-0")
    rig.stores["pontoon-z2-0"].send_signal(signal.SIGSTOP)
    refusal = evict("pontoon-z1-0")
    assert refusal.startswith("429") and "evictions.pontoon.dev" in refusal, refusal
    run("kubectl", "rollout", "restart", f"--namespace={STORES}", "statefulset/pontoon-z1")
    release.wait_for_log("the rollout waits: pontoon-z1-0 may not stop yet: pontoon-z2-0 does not answer")
    assert uid("pontoon-z1-0") == first
    rig.stores["pontoon-z2-0"].send_signal(signal.SIGCONT)
    until("the new pod", lambda: uid("pontoon-z1-0") != first)

    # The real store was not restarted, so it keeps its permit.
    release.set_ready("z1-0", True)
    assert permits() == ["pontoon-z1-0"]
    refusal = evict("pontoon-z0-0")
    assert refusal.startswith("429") and "pontoon-z1-0 has a maintenance permit" in refusal, refusal
    rig.pontoon("store", "permit", "pontoon-z1-0", "--holder=kubernetes", "--release")
    maintenance.kill()
    controllers.kill()


ALL = [gitops, store_certificates, rollout, corrected_upgrade, evictions]
