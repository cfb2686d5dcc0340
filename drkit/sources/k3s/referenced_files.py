"""Find the files that the settings of k3s, its components, containerd and its systemd unit refer to.

Backup and restore share these rules. Any absolute path in a k3s setting counts, which also covers settings that drkit
does not know. Configuration files are searched for further paths. Only configuration directories are read, because
other directories hold data.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from urllib.parse import parse_qsl

from drkit.cluster import k3s

# Names of settings are compared in lower case and without separators: resolv-conf, resolvConf and K3S_RESOLV_CONF.
_FILE = re.compile(
    r"(file|conf|config|ca|cert|certificate|authority|bundle|credentials|(client|cert|ssl)key|registry|spec|binaryname)$"
)
_DIRECTORY = re.compile(r"(configdir|configpath|podmanifestpath|staticpodpath|providerbindir|sslcertdir)$")
_OPTIONAL = re.compile(r"(path|imports|client)$")
_NESTED_CONFIG = re.compile(r"(config|configfile|configdir|configpath|registry|imports|^path)$")
_OUTPUT = re.compile(r"(log|logfile|logpath|lockfile|writekubeconfig|restorepath)$")
_SECRET = re.compile(r"(token|password|secret|secretkey|accesskey)$")

_SYSTEM_PATH = re.compile(
    r"/(dev|proc|sys|run/(systemd|resolvconf|NetworkManager|k3s))/|/etc/resolv\.conf$|/.*\.sock$"
    r"|/etc/(ssl|pki/tls)/(certs(/ca-(certificates|bundle)\.crt)?|ca-bundle\.pem)$|/etc/rancher/k3s/k3s\.yaml$"
)
_GENERATED = re.compile(
    r"server/((node-|agent-)?token$|db/|cred/(passwd|.*\.kubeconfig)$"
    r"|tls/(etcd/|(client|server|serving|request-header)-|service\.))"
    rf"|server/{k3s.PACKAGED_CHART}"
    r"|agent/((client|server|serving)-|[^/]*\.kubeconfig$|etc/kubelet\.conf\.d/(00-k3s-defaults|[12]0-cli-config))"
)
"""Below the data directory: k3s writes these itself, and refuses to start with stale copies of some."""
_PACKAGED = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/", "/usr/lib/", "/usr/libexec/")
_COMMAND_ARGUMENT = "argument"
_INTERPRETED_SCRIPT = re.compile(r"(?:/\S*/)?(?:env\s+)?(?:(?:ba|da)?sh|python3?|perl)(?:\s+-[^c\s]+)*\s+(/\S+)")
_ASSIGNMENT = re.compile(r"""(?<![\w-])([\w-]+)["']?[ \t]*[:=][ \t]*(\[[^]{]*]|"[^"\n]*"|'[^'\n]*'|[^\s,{}[]+)""")
"""A key and its value in YAML, JSON or TOML. containerd's files are Go templates, which no parser accepts."""


@dataclass(frozen=True, kw_only=True)
class FileReference:
    """A path, systemd unit or endpoint that a setting names. ``required`` means that k3s cannot work without it."""

    setting: str
    path: str
    required: bool = False

    @property
    def patterns(self) -> tuple[str, ...]:
        """The shell patterns of its files; none for a service, or a program of an operating system's package."""
        if self.path.startswith(_PACKAGED) or not self.path.startswith("/"):
            return ()
        if _DIRECTORY.search(_normalize(self.setting)):
            return (self.path, f"{self.path}/*", f"{self.path}/*/*")
        return (self.path,)

    @property
    def is_resolver(self) -> bool:
        """Whether the file lists the name servers for pods."""
        return _normalize(self.setting).endswith("resolvconf")

    @property
    def is_host_specific(self) -> bool:
        """Whether a file that the new server already has at this path is more likely to work than the old one."""
        return self.is_resolver or self.setting == _COMMAND_ARGUMENT


@dataclass(frozen=True)
class ReferencedFiles:
    """A node's references, those of its files that they cover, and the required references without a file."""

    references: tuple[FileReference, ...]
    present: frozenset[str]
    missing: tuple[FileReference, ...]


def find_referenced_files(files: Mapping[str, bytes], unit: str) -> ReferencedFiles:
    """Return what the settings of a service refer to, following references through the given files.

    Raises:
        SourceFailed: a unit or a k3s configuration file is invalid.
    """
    settings = k3s.parse_settings(files, unit)
    service = k3s.parse_service(files, unit)
    options = _effective_options(files, settings.config, service)
    generated = {f"{settings.server_directory}/cred/encryption-config.json"} if "secrets-encryption" in options else ()

    def is_provided(path: str) -> bool:
        relative = path.removeprefix(f"{settings.data_directory}/")
        return path in generated or bool(_SYSTEM_PATH.match(path) or _GENERATED.match(relative))

    # A server changes into its own directory (pkg/server/server.go, setupDataDirAndChdir).
    working_directory = "/" if k3s.parse_service(files, k3s.AGENT_UNIT).argv else settings.server_directory
    pending = [
        *_default_references(settings),
        *_references_in_options(options, working_directory),
        *_external_runtimes(options),
        *_references_in_service(service),
    ]
    references: list[FileReference] = []
    present: set[str] = set()
    while pending:
        reference = pending.pop(0)
        if reference in references or is_provided(reference.path):
            continue
        references.append(reference)
        for path in _matching_paths(files, reference.patterns):
            if is_provided(path) or files[path].startswith(b"# File generated by k3s"):
                continue
            present.add(path)
            if _NESTED_CONFIG.search(_normalize(reference.setting)):
                pending += _references_in_text(path, files[path].decode(errors="replace"))
    missing = {item.path: item for item in references if item.required and item.path not in present}
    return ReferencedFiles(tuple(references), frozenset(present), tuple(missing.values()))


def missing_file_warning(node: str, path: str) -> str:
    """Return the warning about a referenced file that is missing from a recovery point."""
    return (
        f"{node}: a setting names {path}, which is in no recovery point (not found, over 4 MiB, a service, or part of a"
        " system package): provide it on the new server or in its image"
    )


def _normalize(setting: str) -> str:
    return re.sub(r"[-_+]", "", setting).lower()


def _matching_paths(paths: Iterable[str], patterns: tuple[str, ...]) -> list[str]:
    return [path for path in paths if path in patterns or any(fnmatchcase(path, pattern) for pattern in patterns)]


def _default_references(settings: k3s.K3sSettings) -> list[FileReference]:
    """Return the paths that k3s reads without any setting."""
    etc = f"{settings.data_directory}/agent/etc"
    defaults = (
        ("private-registry", "/etc/rancher/k3s/registries.yaml"),
        ("config-dir", f"{etc}/kubelet.conf.d"),
        ("config", f"{etc}/containerd/*.tmpl"),
        ("config-dir", f"{etc}/containerd/*.d"),
        ("image-credential-provider-config", "/var/lib/rancher/credentialprovider/config.yaml"),
        ("image-credential-provider-bin-dir", "/var/lib/rancher/credentialprovider/bin"),
        *(("static", f"{settings.server_directory}/static{depth}") for depth in ("/*", "/*/*")),
        *(("seccomp", f"/var/lib/kubelet/seccomp{depth}") for depth in ("/*", "/*/*")),
    )
    return [FileReference(setting=setting, path=path) for setting, path in defaults]


def _effective_options(files: Mapping[str, bytes], config: str, service: k3s.K3sService) -> dict[str, list[str]]:
    """Return the settings in force: later files replace earlier ones, and the command line replaces both."""
    options: dict[str, list[str]] = {}
    for path in (config, *k3s.find_drop_ins(files, config)):
        for key, value in k3s.read_config_file(path, files.get(path, b"")).items():
            name = str(key).removesuffix("+")
            earlier = options.get(name, []) if name != key else []
            options[name] = [*earlier, *map(str, value if isinstance(value, list) else [value])]
    words = []
    for word in service.argv:
        expanded = re.sub(r"\$\{?(\w+)}?", lambda match: service.environment.get(match[1], ""), word)
        words += expanded.split() if word.startswith("$") else [expanded]
    flags: dict[str, list[str]] = {}
    for word, following in zip(words, [*words[1:], ""], strict=False):
        if word.startswith("--"):
            name, has_value, value = word[2:].partition("=")
            flags.setdefault(name, []).append(value if has_value else following)
    return options | flags


def _references_in_options(options: Mapping[str, list[str]], working_directory: str) -> Iterator[FileReference]:
    for key, values in options.items():
        for value in values:
            if key.endswith("-arg"):
                name, _, argument = value.lstrip("-").partition("=")
                is_relative = _FILE.search(_normalize(name)) and re.fullmatch(r"[\w./-]+\.[a-z]+", argument)
                path = posixpath.join(working_directory, argument) if is_relative else argument
                yield from _references_in_value(name, path)
            elif key != "config":
                yield from _references_in_value(key, value)


def _external_runtimes(options: Mapping[str, list[str]]) -> Iterator[FileReference]:
    if any(value.lower() != "false" for value in options.get("docker", ())):
        yield FileReference(setting="docker", path="docker.service", required=True)
    for setting in ("container-runtime-endpoint", "image-service-endpoint"):
        for value in options.get(setting, ()):
            if (socket := value.removeprefix("unix://")).startswith("/") and not socket.startswith("/run/k3s/"):
                yield FileReference(setting=setting, path=f"unix://{socket}", required=True)


def _references_in_value(setting: str, value: str) -> Iterator[FileReference]:
    name = _normalize(setting)
    if name.endswith("datastoreendpoint"):
        for parameter, path in parse_qsl(value.rpartition("?")[2]):
            if _FILE.search(parameter):
                yield from _references_in_value(parameter, path)
    if not value.startswith("/") or _OUTPUT.search(name) or _SECRET.search(name):
        return
    for path in re.split(r"[,:]", value):
        if path.startswith("/"):
            # k3s starts without the file of private registries.
            required = bool(_FILE.search(name)) and name != "privateregistry"
            yield FileReference(setting=setting, path=posixpath.normpath(path), required=required)


def _references_in_service(service: k3s.K3sService) -> Iterator[FileReference]:
    for name, value in service.environment.items():
        names_files = _FILE.search(_normalize(name)) or _DIRECTORY.search(_normalize(name))
        if (names_files and name != "K3S_CONFIG_FILE") or name == "K3S_DATASTORE_ENDPOINT":
            yield from _references_in_value(name, value)
    for key, value in service.directives:
        if key.startswith("Exec"):
            yield from _references_in_command(key, value)
        elif key == "LoadCredential" and (path := value.partition(":")[2].strip()).startswith("/"):
            yield FileReference(setting=key, path=path, required=True)
        elif key in {"Requires", "Requisite", "BindsTo"}:
            units = (unit for unit in value.split() if not unit.endswith(".target") and not unit.startswith("systemd-"))
            yield from (FileReference(setting=key, path=unit, required=True) for unit in units)


def _references_in_command(key: str, line: str) -> Iterator[FileReference]:
    """Yield the program of an ``Exec…`` line, the script that it interprets, and the other paths on the line."""
    command = line.lstrip("-+!:")
    required = "-" not in line.removesuffix(command)  # systemd ignores the failure of such a command
    script = _INTERPRETED_SCRIPT.match(command)
    for path in (*command.split()[:1], *(script.groups() if script else ())):
        is_system_tool = path.startswith(_PACKAGED) and not path.endswith("/k3s")
        if path.startswith("/") and path != k3s.BINARY and not is_system_tool:
            yield FileReference(setting=key, path=path, required=required)
    if key != "ExecStart":  # whose arguments are the settings of k3s
        for path in re.findall(r"""(?<=[\s'"=<])/[\w./@+-]+""", command):
            if path != k3s.BINARY and not path.startswith("/var/log/") and not (script and path == script[1]):
                yield FileReference(setting=_COMMAND_ARGUMENT, path=posixpath.normpath(path))


def _references_in_text(path: str, text: str) -> Iterator[FileReference]:
    """Yield the paths in a configuration file. Only keys for files count: another value may be a secret."""
    for key, value in _ASSIGNMENT.findall(re.sub(r"(?m)(^|\s)#.*", "", text)):
        name = _normalize(key)
        if "{{" in value or not any(rule.search(name) for rule in (_FILE, _DIRECTORY, _OPTIONAL)):
            continue
        for item in (part.strip("[]\"' \t\n") for part in value.split(",")):
            if item.startswith("/"):
                yield from _references_in_value(key, item)
            elif re.fullmatch(r"[\w.*/-]*[./][\w*-]+", item) and not _OUTPUT.search(name):
                yield FileReference(setting=key, path=posixpath.normpath(f"{posixpath.dirname(path)}/{item}"))
