# Precedes each preset. A preset defines probe, backup (to stdout) and restore (from $dump).
# probe fails if the database is not ready. A preset may also define undo, which cleans up on every exit.
# replace.sh calls save (to stdout) before restore, and revert (from $dump) after a failure, unless $unchanged is set.
# By default, save is backup and revert is restore. commit runs once drkit has confirmed the load.
# A server's preset defines log_in, which runs first, and serve, which runs a scratch server on $scratch_socket.
# describe prints the lines "server PROGRAM VERSION", "argument FOR_SERVE" and "warning TEXT" before a backup.
# restore calls warn, and refuse for each item that it had to leave out.
set -ef
work=
undo() { :; }
clean_up() { undo >/dev/null 2>&1 || :; }
conclude() { :; }
trap 'status=$?; trap "" TERM PIPE URG; clean_up; conclude; rm -rf "$work" || :; exit "$status"' EXIT
exit_on_signals() { trap 'trap "" TERM; exit 143' TERM PIPE URG; }
exit_on_signals

# drkit shows only the lines of stderr that start with "drkit: ". They must not quote the output of a client.
fail() { printf 'drkit: %s\n' "$1" >&2; clean_up; exit "${2:-1}"; }

# Create the temporary directory $work.
# /dev/shm is small, but writable even if the root file system is read-only.
scratch() {
    for parent in "${TMPDIR:-/tmp}" /var/tmp /dev/shm; do
        [ "$work" ] || work=$(mktemp -d "$parent/drkit.XXXXXX" 2>/dev/null) || :
    done
    [ "$work" ] || fail "cannot create a temporary directory: mount an emptyDir at /tmp"
}

# Print the free space for a dump.
room() { scratch; df -Pk "$work"; }

# Print the path of the first program that is installed.
first_program() {
    for name; do command -v "$name" && return; done
    fail "the container has none of these programs: $*" 127
}

warn() { printf 'warning %s\n' "$1" >&3; }
refuse() { printf 'refused %s\n' "$1" >&3; }

test_restore() { printf '%s\n' "$(describe)"; exec 3>&1 >&2; scratch; restore_in_scratch "$@"; }

# The defaults run the user's own commands.
probe() { first_program "$1" >/dev/null; }
backup() { "$@" </dev/null; }
restore() { "$@" <"$dump" 3>&- 9>&-; }
save() { backup_live; }
revert() { restore "$@"; }
commit() { :; }
log_in() { :; }
describe() { :; }
saved_nothing() { false; }
restore_in_scratch() { restore "$@"; }
