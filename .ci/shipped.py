"""Starts a cluster in each shipped or documented way, for `.ci/check-closed`. The settings come from `deploy/` and the manual."""

import json
import re
import shlex
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import yaml
from launcher import run
from machines import ADDRESSES, Machine

ROOT = Path(__file__).resolve().parent.parent
Object = dict[str, Any]


@dataclass(frozen=True)
class Pair:
    """A certificate, followed by its intermediate CAs, and its key."""

    certificate: Path
    key: Path


def issue(path: Path, name: str, issuer: Pair | None, *extensions: str) -> Pair:
    """Writes a certificate next to `path`. Without extensions, it is a CA's."""
    pair = Pair(path.with_name(path.name + ".crt"), path.with_name(path.name + ".key"))
    path.parent.mkdir(parents=True, exist_ok=True)
    flags: list[object] = ["-subj", f"/CN={name}", "-out", pair.certificate, "-keyout", pair.key]
    flags += ["-CA", issuer.certificate, "-CAkey", issuer.key] if issuer else []
    flags += [word for extension in extensions for word in ["-addext", extension]]
    run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", *flags)
    if issuer:
        pair.certificate.write_text(pair.certificate.read_text() + issuer.certificate.read_text())
    return pair


def issue_leaf(path: Path, name: str, issuer: Pair, hosts: list[str] | None = None) -> Pair:
    names = ["subjectAltName=" + ",".join(f"DNS:{host}" for host in hosts)] if hosts else []
    return issue(path, name, issuer, "basicConstraints=CA:FALSE", *names)


def documented(page: str, start: str) -> list[list[str]]:
    """Returns the words of a page's commands that begin with `start`."""
    lines = (line.strip() for line in (ROOT / "docs/src" / page).read_text().replace("\\\n", " ").splitlines())
    found = [shlex.split(line) for line in lines if line.startswith(start)]
    assert found, f"{page} has no `{start}`"
    return found


def image() -> tuple[dict[str, str], list[str]]:
    """Returns the variables and the default arguments of the image."""
    lines = (ROOT / "deploy/Dockerfile").read_text().replace("\\\n", " ").split("\nFROM ")[1].splitlines()
    variables = dict(word.split("=", 1) for line in lines if line.startswith("ENV ") for word in line.split()[1:])
    return variables, next(json.loads(line[4:]) for line in lines if line.startswith("CMD "))


def without_chown(words: list[str]) -> list[str]:
    """All processes of the check have one user."""
    return shlex.split(re.sub(r"--chown \S+", "", shlex.join(words)))


@dataclass
class Cluster:
    """The stores of one way to run Pontoon, and what is needed to call them."""

    pontoon: Path
    directory: Path
    hosts: Path
    stores: list[Machine] = field(default_factory=list)
    # The arguments that make a command on the first store's machine an admin's.
    admin: list[str] = field(default_factory=list)
    # Names of the first store that its client-facing certificate and its peer certificate have.
    host: str = ADDRESSES[0]
    peer_host: str = ADDRESSES[0]
    # The CA of the stores' certificates; `None` without TLS.
    ca: Path | None = None
    # The CA that issues clients' certificates, and one that has the same root.
    client_ca: Pair | None = None
    sibling_ca: Pair | None = None
    # In a cluster without an admin, and so without tenants, the certificate of its only user.
    user: Pair | None = None

    def machine(self, number: int, environment: Mapping[str, str], mounts: Mapping[str, Path]) -> Machine:
        root = self.directory / f"machine-{len(list(self.directory.glob('machine-*/')))}"
        return Machine(self.pontoon, root, ADDRESSES[number], environment, mounts)

    def start(self, arguments: list[str], environment: Mapping[str, str], mounts: Mapping[str, Path]) -> None:
        self.stores.append(self.machine(len(self.stores), environment, mounts))
        self.stores[-1].start(arguments)

    def name_stores(self, names: list[str]) -> None:
        self.hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for address, name in zip(ADDRESSES, names, strict=False)))

    def use_files_of_init(self, ca: Path, admin: Path) -> None:
        self.ca, self.client_ca = admin / "ca.pem", Pair(ca / "ca.pem", ca / "ca.key")
        self.admin = ["--config=/admin/pontoon.toml"]

    def init(self, arguments: list[str]) -> list[dict[str, Path]]:
        """Runs `pontoon init`, and returns the directories of each store's machine."""
        files = self.directory / "pontoon-cluster"
        run(self.pontoon, *arguments, f"--out-dir={files}")
        self.use_files_of_init(files / "ca", files / "admin")
        return [{"/etc/pontoon": store, "/admin": files / "admin"} for store in sorted((files / "stores").iterdir())]

    def docker_run(self, words: list[str]) -> tuple[list[str], dict[str, str], dict[str, Path]]:
        """Returns the arguments, variables and mounts of a `docker run`."""
        (environment, default), mounts, at = image(), {}, words.index("pontoon")
        for flag, value in pairwise(words[:at]):
            if flag == "--env":
                environment[value.partition("=")[0]] = value.partition("=")[2]
            elif flag == "--volume":
                mounts[value.split(":")[1]] = self.directory / value.split(":")[0]
        return without_chown(words[at + 1 :]) or default, environment, mounts


def bare_image(cluster: Cluster) -> None:
    cluster.start(*cluster.docker_run(["pontoon"]))


def insecure_image(cluster: Cluster) -> None:
    cluster.start(*cluster.docker_run(documented("containers.md", "docker run --rm --env PONTOON_INSECURE")[0]))


def image_with_init(cluster: Cluster) -> None:
    init, serve, status = (cluster.docker_run(words) for words in documented("containers.md", "docker run")[:3])
    cluster.machine(0, *init[1:]).run(*init[0])
    cluster.use_files_of_init(cluster.directory / "cluster/ca", status[2]["/admin"])
    cluster.start(serve[0], serve[1], serve[2] | status[2])


def compose(cluster: Cluster) -> None:
    services = yaml.safe_load((ROOT / "deploy/compose.yaml").read_text())["services"]

    def container(name: str) -> tuple[list[str], dict[str, str], dict[str, Path]]:
        command, environment = services[name]["command"], image()[0] | services[name]["environment"]
        environment.pop("PONTOON_CHOWN", None)
        mounts = {volume.split(":")[1]: cluster.directory / volume.split(":")[0] for volume in services[name]["volumes"]}
        return command.split() if isinstance(command, str) else command, environment, mounts

    stores = [name for name, service in services.items() if "ports" in service]
    cluster.name_stores(stores)
    arguments, environment, mounts = container("init")
    cluster.machine(0, environment, mounts).run(*arguments)
    cluster.use_files_of_init(cluster.directory / "ca", cluster.directory / "admin")
    cluster.host = cluster.peer_host = stores[0]
    for name in stores:
        cluster.start(*container(name))


def start_unit(cluster: Cluster, mounts: dict[str, Path]) -> None:
    unit = dict(re.findall(r"^(\w+)=(.*)", (ROOT / "deploy/systemd/pontoon.service").read_text(), re.MULTILINE))
    cluster.start(unit["ExecStart"].split()[1:], {"STATE_DIRECTORY": f"/var/lib/{unit['StateDirectory']}"}, mounts)


def package(cluster: Cluster) -> None:
    (cluster.directory / "etc").mkdir()
    shutil.copy(ROOT / "deploy/systemd/pontoon.toml", cluster.directory / "etc")
    start_unit(cluster, {"/etc/pontoon": cluster.directory / "etc"})


def package_example(cluster: Cluster) -> None:
    """The package's configuration with its example lines, and certificates from `init`."""
    text = re.sub(r"^#(?! )", "", (ROOT / "deploy/systemd/pontoon.toml").read_text(), flags=re.MULTILINE)
    for number, mounts in enumerate(cluster.init(documented("first-cluster.md", "pontoon init")[0][1:])):
        own = text.replace('"n1"', f'"n{number + 1}"').replace(f'"{ADDRESSES[0]}:', f'"{ADDRESSES[number]}:')
        (mounts["/etc/pontoon"] / "pontoon.toml").write_text(own)
        start_unit(cluster, mounts)


def three_machines(cluster: Cluster) -> None:
    for mounts in cluster.init(documented("first-cluster.md", "pontoon init")[0][1:]):
        cluster.start(documented("first-cluster.md", "pontoon serve")[0][1:], {}, mounts)


def etcd_command_line() -> list[str]:
    return [word for word in documented("etcd-flags.md", "pontoon serve")[0][1:] if word != "--insecure"]


def etcd_plaintext(cluster: Cluster) -> None:
    cluster.start(etcd_command_line(), {}, {})


def etcd_mutual_tls(cluster: Cluster) -> None:
    """The same command line with etcd's flags for mutual TLS, and certificates from `init`."""
    flags = ["--client-cert-auth", "--peer-client-cert-auth"]
    for side, own, ca in [("", "store", "ca"), ("peer-", "peer", "peer-ca")]:
        files = {"cert": f"{own}.pem", "key": f"{own}.key", "trusted-ca": f"{ca}.pem"}
        flags += [f"--{side}{flag}-file=/etc/pontoon/{file}" for flag, file in files.items()]
    stores = [f"{name}={address}" for name, address in zip("abc", ADDRESSES, strict=True)]
    for store, mounts in zip(stores, cluster.init(["init", *stores, "--san=127.0.0.1"]), strict=True):
        name, address = store.split("=")
        replaced = {"a": name, **{f"http://{ADDRESSES[0]}:{port}": f"http://{address}:{port}" for port in [2379, 2380]}}
        cluster.start([replaced.get(word, word).replace("http:", "https:") for word in etcd_command_line()] + flags, {}, mounts)
    cluster.admin.append("--endpoints=127.0.0.1:2379")
    admin = cluster.stores[0].path("/admin")
    cluster.client_ca, cluster.user = None, Pair(admin / "admin.pem", admin / "admin.key")


def dev(cluster: Cluster) -> None:
    cluster.start(["dev"], {}, {})


def start_pods(cluster: Cluster, objects: list[Object], namespace: str) -> None:
    """Starts the pods of a StatefulSet. A Secret is the directory of its name."""
    (stateful_set,) = (it for it in objects if it["kind"] == "StatefulSet")
    spec = stateful_set["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    pods = [f"{stateful_set['metadata']['name']}-{ordinal}" for ordinal in range(stateful_set["spec"]["replicas"])]
    service = stateful_set["spec"]["serviceName"]
    cluster.host, cluster.ca = f"pontoon.{namespace}.svc", cluster.directory / "pontoon-client-tls/ca.crt"
    cluster.name_stores([f"{pod}.{service} {pod}.{service}.{namespace}.svc {cluster.host if pod == pods[0] else ''}" for pod in pods])
    advertised = next(word for word in container["args"] if word.startswith("--advertise-peer="))
    cluster.peer_host = re.split("[=:]", advertised)[1].replace("$(POD_NAME)", pods[0])
    secrets = {}
    for volume in spec["volumes"]:
        source, secrets[volume["name"]] = cluster.directory / volume["secret"]["secretName"], cluster.directory / f"volume-{volume['name']}"
        secrets[volume["name"]].mkdir()
        for item in volume["secret"].get("items", [{"key": file.name, "path": file.name} for file in source.iterdir()]):
            shutil.copy(source / item["key"], secrets[volume["name"]] / item["path"])
    for pod in pods:
        environment = image()[0] | {variable["name"]: variable.get("value", pod) for variable in container["env"]}
        claim = cluster.directory / f"data-{pod}"
        mounts = {it["mountPath"]: secrets.get(it["name"], claim / it.get("subPath", "")) for it in container["volumeMounts"]}
        cluster.start([word.replace("$(POD_NAME)", pod) for word in container["args"]], environment, mounts)


def manifests(cluster: Cluster) -> None:
    (steps,) = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/src/in-kubernetes.md").read_text(), re.DOTALL)
    # Stands in for `kubectl create secret generic NAME --namespace NAMESPACE --from-file=KEY=FILE...`.
    kubectl = 'kubectl() { secret=$4; mkdir $secret; shift 6; for it; do it=${it#*=}; cp ${it#*=} $secret/${it%=*}; done; }'
    run("sh", "-ec", f'cd "$0"; {kubectl}\n{steps}', cluster.directory)
    cluster.client_ca = Pair(cluster.directory / "client-ca.pem", cluster.directory / "client-ca.key")
    start_pods(cluster, list(yaml.safe_load_all((ROOT / "deploy/kubernetes/statefulset.yaml").read_text())), "default")


def render(*values: str) -> list[Object]:
    flags = [f"--set={value}" for value in values]
    text = run("helm", "template", "pontoon", ROOT / "deploy/helm/pontoon", "--namespace=db", "--kube-version=1.31.0", *flags)
    return [it for it in yaml.safe_load_all(text) if it]


def chart(cluster: Cluster, *values: str) -> None:
    """Writes the Secrets as the maintenance pod does, with the CA's tls.crt as ca.crt."""
    objects = render(*values)
    (maintenance,) = (it for it in objects if it["kind"] == "Deployment" and it["metadata"]["name"] == "pontoon-maintenance")
    for argument in maintenance["spec"]["template"]["spec"]["containers"][0]["args"]:
        if argument.startswith("--authority="):
            authority = json.loads(argument.removeprefix("--authority="))
            path = cluster.directory / authority["secret"] / "tls"
            ca = Pair(path.with_suffix(".crt"), path.with_suffix(".key")) if authority["isGiven"] else issue(path, authority["secret"], None)
            for secret, wanted in authority["certificates"].items():
                issue_leaf(cluster.directory / secret / "tls", wanted["name"], ca, wanted["dns"])
                shutil.copy(ca.certificate, cluster.directory / secret / "ca.crt")
            if "pontoon-admin" in authority["certificates"]:
                cluster.client_ca = ca
    start_pods(cluster, objects, "db")


INTERMEDIATES = "tls.caSecrets.client=client-ca,tls.caSecrets.peer=peer-ca"


def issue_intermediates(cluster: Cluster) -> tuple[Pair, dict[str, Pair]]:
    """Writes the Secrets of three intermediate CAs of one root. Each tls.crt has the whole chain."""
    root = issue(cluster.directory / "root", "root", None)
    all_cas = {name: issue(cluster.directory / name / "tls", name, root) for name in ["client-ca", "peer-ca", "sibling-ca"]}
    cluster.client_ca, cluster.sibling_ca = all_cas["client-ca"], all_cas["sibling-ca"]
    return root, all_cas


def chart_with_intermediates(cluster: Cluster) -> None:
    issue_intermediates(cluster)
    chart(cluster, INTERMEDIATES)


def chart_with_cert_manager(cluster: Cluster) -> None:
    """Writes the Secrets as cert-manager's CA issuer does, with the root as ca.crt."""
    root, all_cas = issue_intermediates(cluster)
    objects = render("tls.source=cert-manager", INTERMEDIATES)
    issuers = {it["metadata"]["name"]: it["spec"] for it in objects if it["kind"] == "Issuer"}
    for spec in (it["spec"] for it in objects if it["kind"] == "Certificate"):
        ca = all_cas[issuers[spec["issuerRef"]["name"]]["ca"]["secretName"]]
        issue_leaf(cluster.directory / spec["secretName"] / "tls", spec["commonName"], ca, spec["dnsNames"])
        shutil.copy(root.certificate, cluster.directory / spec["secretName"] / "ca.crt")
    start_pods(cluster, objects, "db")
