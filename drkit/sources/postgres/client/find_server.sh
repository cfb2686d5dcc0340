# Describe the PostgreSQL servers that run in this container. pod_login.py reads the output.
# Arguments: "all" or "first", and the names of variables. The output is pairs of a key and a value, each ended by NUL.
say() { printf '%s\0%s\0' "$1" "$2"; }

# Describe the server with the data directory $1. Its keys start with pid_file.
describe() (
    cd -P "$1" && [ -r postmaster.pid ] || exit

    say pid_file "$(cat postmaster.pid)"
    say directory "$PWD"
    for link in pg_wal pg_tblspc/*; do
        if [ -L "$link" ]; then say directory "$(cd -P "$link" && pwd)"; fi
    done

    # The other words of this line are the server's options, which may have secrets.
    read -r program _ <postmaster.opts
    if [ -x "${program%/*}/pg_dump" ]; then say programs "${program%/*}"; fi

    for directory in "${TMPDIR:-/tmp}" /tmp "$PWD"; do
        if [ -w "$directory" ]; then say writable "$directory"; fi
    done

    # With peer authentication, root has to become the server's user. Images have different programs for that.
    [ "$(id -u)" = 0 ] || exit 0
    say owner "$(stat -c %U postmaster.pid)"
    uid=$(stat -c %u postmaster.pid) gid=$(stat -c %g postmaster.pid)
    for switch in "setpriv --reuid=$uid --regid=$gid --clear-groups" "gosu $uid:$gid" "su-exec $uid:$gid"; do
        if $switch true; then say switch "$switch"; fi
    done
)

# Only a process's own user may look at its directory. Every user can list the sockets, whose lock files name it too.
search() {
    for process in /proc/[0-9]*; do
        if read -r pid <"$process/cwd/postmaster.pid" && [ "/proc/$pid" = "$process" ]; then describe "$process/cwd"; fi
    done

    # The flags 00010000 mark a socket that accepts connections.
    while read -r _ _ _ flags _ _ _ socket; do
        case $flags:$socket in
        00010000:/*/.s.PGSQL.*) { read -r _ && read -r directory; } <"$socket.lock" && describe "$directory" ;;
        esac
    done </proc/net/unix
}

exec 2>/dev/null
extent=$1
shift

say path "$PATH"

# Images also take a value from the file NAME_FILE, and linuxserver's from FILE__NAME. The dot keeps a last line break.
for name; do
    value= file=
    eval "value=\$$name file=\${${name}_FILE:-\$FILE__$name}"
    if [ -z "$value" ] && [ -r "$file" ]; then value=$(cat "$file" && echo .) value=${value%.}; fi
    say "variable $name" "$value"
done

[ "$PGDATA" ] && describe "$PGDATA" && [ "$extent" = first ] && exit
say searched yes
search
exit 0
