"""Every name of Borg that drkit uses or patches, and the check that the installed Borg has them.

Without the check, a changed Borg could fail in the middle of a restore. Worse, it might not fail at all: assigning to
an attribute that Borg has renamed raises no error, and the patch would silently do nothing.

The names are in three groups, so that a process checks only the modules that it imports anyway.
``tests/unit/vault/borg_internals/test_required_names.py`` compares the groups with the code.
"""

from importlib import import_module
from opcode import opmap
from types import FunctionType
from typing import NamedTuple

_SUPPORTED_VERSION = "1.4."


class Names(NamedTuple):
    """The names in one ``MODULE`` or ``MODULE:CLASS`` that drkit reads or calls, and those that it replaces."""

    owner: str
    uses: tuple[str, ...] = ()
    patches: tuple[str, ...] = ()


GUARD = (
    Names("borg.archive:Archive", patches=("save",)),
    Names("borg.archiver", uses=("main",)),
    Names("borg.cache:CacheConfig", uses=("close", "load"), patches=("exists",)),
    Names("borg.cache:LocalCache", uses=("cache_config", "create", "path"), patches=("open",)),
    Names("borg.cache:SecurityManager", uses=("repository",), patches=("assert_secure", "assert_no_manifest_replay")),
    Names("borg.crypto.key:RepoKey", uses=("logically_encrypted", "nonce_manager", "repository_id")),
    Names("borg.crypto.nonces:NonceManager", patches=("manifest_nonce",)),
    Names("borg.locking", uses=("LockError", "LockErrorT", "LockTimeout")),
    Names(
        "borg.remote:RemoteRepository",
        uses=("close", "delete", "id_str", "rollback"),
        patches=("__enter__", "__exit__", "open"),
    ),
    Names("borg.remote:RemoteRepository.RPCError", uses=("exception_full",)),
    Names(
        "borg.repository:Repository",
        uses=("ObjectNotFound", "close", "id_str"),
        patches=("__enter__", "additional_free_space", "check_free_space", "do_lock", "open"),
    ),
)
"""For each command of Borg that drkit runs, on this machine or in the agent."""

AGENT = (
    Names("borg.archive", patches=("safe_ns",)),
    Names(
        "borg.archive:Archive",
        uses=("extract_item", "id", "iter_items", "metadata", "pipeline", "restore_attrs"),
        patches=("cwd",),
    ),
    Names("borg.archive:BackupOSError", uses=("os_error",)),
    Names("borg.archive:DownloadPipeline", patches=("fetch_many",)),
    Names("borg.archive:MetadataCollector", uses=("stat_ext_attrs",)),
    Names("borg.crypto.key", uses=("PlaintextKey",)),
    Names("borg.crypto.key:RepoKey", uses=("decrypt", "encrypt", "id_hash", "logically_encrypted", "nonce_manager")),
    Names("borg.helpers:Error", uses=("exit_mcode", "get_message")),
    Names("borg.helpers:Location", uses=("path", "proto")),
    Names("borg.helpers:Manifest", uses=("archives", "load", "write")),
    Names("borg.helpers:Manifest.Operation", uses=("READ",)),
    Names("borg.helpers.manifest:ArchiveInfo", uses=("id",)),
    Names("borg.helpers.manifest:Archives", uses=("get",)),
    Names("borg.item:ArchiveItem", uses=("items",)),
    Names("borg.item:ChunkListEntry", uses=("id", "size")),
    Names("borg.item:Item", uses=("get", "path", "mode", "uid", "gid", "mtime", "chunks", "source", "rdev")),
    Names("borg.item:Item", uses=("xattrs", "acl_access", "acl_default", "bsdflags")),
    Names("borg.item:Item", uses=("chunks_healthy", "hardlink_master")),
    Names("borg.locking", uses=("LockFailed", "LockTimeout")),
    Names("borg.logger", uses=("setup_logging",)),
    Names("borg.patterns", uses=("parse_pattern",)),
    Names("borg.patterns:ShellPattern", uses=("match",)),
    Names("borg.remote", patches=("Popen",)),
    Names("borg.remote:RemoteRepository", uses=("break_lock", "commit", "put", "save_key")),
    Names("borg.remote:RemoteRepository", uses=("get", "get_many", "id_str", "list", "load_key")),
    Names("borg.remote:RemoteRepository.RPCError", uses=("exception_class", "exception_full", "get_message")),
    Names("borg.repository:Repository", uses=("break_lock", "get", "get_many", "id_str", "list", "load_key")),
)
"""For each task of the volume agent, and for the guard's own commands."""

AGENT_BACKUP = (
    Names("borg.archive:Archive", uses=("id", "stats")),
    Names("borg.archive:FilesystemObjectProcessors", uses=("add_item", "stats"), patches=("chunker", "cwd")),
    Names("borg.archive:FilesystemObjectProcessors", patches=("process_file",)),
    Names("borg.archive:Statistics", uses=("osize", "usize")),
    Names("borg.archiver", patches=("FilesystemObjectProcessors",)),
    Names("borg.archiver:Archiver", uses=("parse_args", "run"), patches=("print_file_status",)),
    Names("borg.cache:LocalCache", patches=("cache_mode",)),
    Names("borg.chunker", uses=("get_chunker",)),
    Names("borg.chunker:Chunker", uses=("chunkify",)),
    Names("borg.chunker:ChunkerFixed", uses=("chunkify",)),
    Names("borg.helpers", uses=("Error", "sig_int")),
)
"""For the agent's ``borg create``, in addition to both other groups."""

OPTIONAL = (Names("borg.archive:Archive", uses=("meta_stats",)),)
"""Used if they exist. Borg 1.4.0 does not have them."""


class UnsupportedBorg(Exception):
    """drkit cannot work with the installed Borg. The message gives the reason."""


def require_names(*required: Names) -> None:
    """Import the modules that have these names. Call this before any of them is patched.

    Raises:
        UnsupportedBorg: Borg is missing, has another version than 1.4, or does not have one of the names.
    """
    try:
        version = import_module("borg").__version__
        if not version.startswith(_SUPPORTED_VERSION):
            raise UnsupportedBorg(f"Borg {version} is not 1.4")

        missing = [name for names in required for name in _find_missing(names)]
    except ImportError as error:
        raise UnsupportedBorg(f"Borg cannot be imported: {error}") from error

    if missing:
        raise UnsupportedBorg(f"Borg {version} does not have {', '.join(sorted(set(missing)))}")


def _find_missing(names: Names) -> list[str]:
    module_name, _, class_path = names.owner.partition(":")
    owner: object = import_module(module_name)
    full_name = names.owner.replace(":", ".")

    if class_path:
        for class_name in class_path.split("."):
            owner = getattr(owner, class_name, None)
    if owner is None:
        return [full_name]

    return [f"{full_name}.{name}" for name in (*names.uses, *names.patches) if not _has_name(owner, name)]


def _has_name(owner: object, name: str) -> bool:
    if hasattr(owner, name):
        return True
    return isinstance(owner, type) and _sets_attribute(owner, name)


def _sets_attribute(owner: type, name: str) -> bool:
    """Return whether a method of a class assigns to an attribute with this name, as in ``self.name = …``.

    Such an attribute exists only in instances, which cannot be created without a repository. So this looks for the
    assignment in the method's bytecode, where an instruction is one byte for the operation and one for its argument.
    """
    methods = (value for base in owner.__mro__ for value in vars(base).values() if isinstance(value, FunctionType))
    for method in methods:
        code = method.__code__
        if name not in code.co_names:
            continue

        assignment = (opmap["STORE_ATTR"], code.co_names.index(name))
        instructions = zip(code.co_code[::2], code.co_code[1::2], strict=True)
        if assignment in instructions:
            return True

    return False
