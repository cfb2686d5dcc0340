# Precedes each preset. A preset defines probe, backup (to stdout) and restore (from $work/dump).
# probe fails if the database is not ready. A preset may also define undo, which cleans up on every exit.
set -ef
work=
undo() { :; }
trap 'status=$?; trap "" TERM PIPE; undo >/dev/null 2>&1 || :; rm -rf "$work" || :; exit "$status"' EXIT
trap 'trap "" TERM; exit 143' TERM PIPE URG

# drkit shows only the lines of stderr that start with "drkit: ". They must not quote the output of a client.
fail() { printf 'drkit: %s\n' "$1" >&2; exit 1; }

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
    fail "the container has none of these programs: $*"
}

# Print the first variable that is set, directly or as NAME_FILE.
first_variable() {
    for name; do
        eval "value=\$$name file=\$${name}_FILE"
        if [ "$value" ]; then printf %s "$value"; return; fi
        if [ "$file" ]; then cat "$file"; return; fi
    done
}

# drkit withholds the last bytes until the checksum matches, so a dump of the right size is intact.
receive() {
    scratch
    head -c "$1" >"$work/dump" || fail "no room for $1 bytes in $work: mount an emptyDir at /tmp"
    [ "$(wc -c <"$work/dump")" -eq "$1" ] || fail "the dump arrived incomplete"
    shift
    restore "$@" >&2 </dev/null
}

# The defaults run the user's own commands.
probe() { first_program "$1" >/dev/null; }
backup() { "$@" </dev/null; }
restore() { "$@" <"$work/dump"; }
