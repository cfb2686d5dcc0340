# The start of every preset's script. drkit joins the scripts (presets.py), and calls one of their functions.
#
# Every preset defines:
#   probe               fails if the database is not ready
#   backup              writes a dump to stdout
#   restore             loads the file $dump; calls warn, and calls refuse for each item that it had to leave out
#
# The preset of a database server also defines:
#   log_in              finds the credentials; runs first
#   describe            prints "server PROGRAM VERSION", "argument FOR_SERVE" and "warning TEXT" before a backup
#   serve               runs a scratch server on $scratch_socket
#   role                prints "primary", "replica", or "peer" for one of several servers that have the same data
#
# If a load replaces only the datasets that the dump has (added_data.py):
#   describe            also prints "dataset HEX" for each that a dump would have, and "incomplete HEX" for each that it
#                       would leave out or alter. Its last line is "no further datasets" if the account sees all.
#   drop                deletes the dataset $1
#
# A preset may define:
#   save                writes the live data to stdout before restore; by default, backup
#   saved_nothing       succeeds if the saved data has no records
#   revert              loads the saved data from $dump after a failure, unless $unchanged is set; by default, restore
#   commit              runs once drkit has confirmed the load
#   restore_in_scratch  loads $dump for a deep verification; by default, restore
#   set_passwords       gives the accounts of the image the passwords on stdin; see for_each_password in login.sh
#   undo                cleans up on every exit
set -ef
work=

# Every exit runs undo and conclude, and removes $work. replace.sh has its own conclude.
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

# During a load, descriptor 3 carries the report to drkit.
warn() { printf 'warning %s\n' "$1" >&3; }
refuse() { printf 'refused %s\n' "$1" >&3; }

# The entry point of a deep verification.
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
