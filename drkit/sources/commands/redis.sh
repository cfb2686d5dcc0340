# Redis and Valkey. The dump is an RDB snapshot.
# A restore starts a temporary Redis server on that snapshot in the same container. This script calls it the source.
client=$(first_program valkey-cli redis-cli)

# shellcheck disable=SC2086
connect() { "$client" $route ${password:+${user:+--user$IFS$user}} "$@"; }
cli() { connect "$@" </dev/null; }

# Succeed if a line of INFO starts with $1.
has() { cli info | grep -q "^$1"; }

# Run a command, and fail unless its reply starts with $1.
expect() {
    expected=$1; shift
    reply=$(cli "$@")
    case $reply in "$expected"*) ;; *) printf '%s\n' "$reply" >&2; fail "the server refused $1" ;; esac
}

accepts() {
    unset REDISCLI_AUTH VALKEYCLI_AUTH
    [ -z "$password" ] || export REDISCLI_AUTH="$password"
    reply=$(cli info server 2>&1) && case $reply in '# Server'*) ;; *) false ;; esac
}

# The official images have no variables: the settings are in the arguments, or in a file that these name.
read_options() {
    flags=$(printf ' %s\n' "$REDIS_ARGS" "$REDIS_EXTRA_FLAGS" "$VALKEY_EXTRA_FLAGS" | sed "s/ --/\\$IFS/g")
    options=$(cat /etc/redis/redis.conf /usr/local/etc/redis/redis.conf /opt/bitnami/redis/etc/redis.conf \
        /opt/bitnami/valkey/etc/valkey.conf "$(option config-file)" 2>/dev/null || :)$IFS$flags$IFS$options
    options=$(cat "$(option include)" 2>/dev/null || :)$IFS$options
}

# Set $route to the client's options for a socket, TLS or plain TCP.
choose_route() {
    tls_port=$(option tls-port)
    case $REDIS_TLS_ENABLED in yes) tls_port=$(first_port "$REDIS_TLS_PORT_NUMBER" "$REDIS_TLS_PORT" 6379) ;; esac

    if [ "$scratch_socket" ]; then
        set -- -s "$scratch_socket"
    elif [ "${tls_port:-0}" != 0 ]; then
        # The certificate does not name the loopback address.
        set -- -h 127.0.0.1 -p "$(first_port "$tls_port")" --tls --insecure \
            --cert "${REDIS_TLS_CERT_FILE:-$(option tls-cert-file)}" --key "${REDIS_TLS_KEY_FILE:-$(option tls-key-file)}"
    elif [ "$(option port)" = 0 ]; then
        set -- -s "$(option unixsocket)"
    else
        set -- -h 127.0.0.1 -p "$(first_port "$REDIS_PORT_NUMBER" "$VALKEY_PORT_NUMBER" "$REDIS_PORT" "$VALKEY_PORT" \
            "$(option port)" 6379)"
    fi

    route=$*
}

find_account() {
    others=$(env | sed -nE 's/^((REDIS|VALKEY)[A-Z_]*_(PASS|PASSWORD|AUTH))(_FILE)?=.*/\1/p')
    inherited=${REDISCLI_AUTH:-$VALKEYCLI_AUTH}

    for user in ${configured_user:-$(first_variable REDIS_USERNAME REDIS_USER VALKEY_USERNAME)} ''; do
        tried= REDISCLI_AUTH=$inherited
        try_variables REDISCLI_AUTH $configured_variable configured REDIS_PASSWORD VALKEY_PASSWORD $others && return
    done

    try_password "$(option requirepass; echo .)" || { password= && accepts; }
}

log_in() {
    read_options
    choose_route
    find_account || login_failed "requirepass in the server's arguments and configuration file, and no password"
}

probe() {
    expect PONG ping
    if has cluster_enabled:1; then fail "cluster mode is not supported"; fi
    cli info keyspace
}

role() { if has role:slave; then echo replica; else echo primary; fi; }

list_modules() { cli module list | sed -n '/^\//p'; }

describe() {
    cli info server | sed -nE 's/^(redis|valkey)_version:/server \1-server /p' | tail -n 1
    list_modules | sed 's/^/argument /'
}

# A snapshot has no ACL users. They follow it in one line, which a server ignores.
backup() {
    scratch
    cli --rdb "$work/snapshot" >&2
    cat "$work/snapshot"
    rm "$work/snapshot"

    users=$(cli acl list | sed -n -e '/^user default /d' -e 's/^user //p' | tr '\n' '\t')
    [ -z "$users" ] || printf '\n%send of ACL users\n' "$users"
}

# Create the missing users. No key can imitate the end of their line, because a snapshot ends with 0xff and 8 bytes.
restore_users() {
    [ "$(tail -c 17 "$dump" | tr '\0' .)" = 'end of ACL users' ] || return 0

    existing=$(cli acl users)
    for rules in $(tail -c 1048576 "$dump" | tail -n 1 | tr '\t' '\n' | sed '$d'); do
        case $IFS$existing$IFS in *"$IFS${rules%% *}$IFS"*) continue ;; esac
        reply=$(printf '%s\n' "$rules" | sed 's/["\\]/\\&/g;s/[^ ][^ ]*/"&"/g;s/^/acl setuser /' | connect)
        if [ "$reply" = OK ]; then cli acl save >/dev/null; else refuse "the ACL user ${rules%% *}"; fi
    done
}

# Succeed if the variable $1 has the password of the login, or had it before the undo.
has_login_password() {
    for candidate in $(first_variable "$1") $(other_passwords "$1"); do
        [ "$candidate" != "$password" ] || return 0
    done
    return 1
}

# The present password stays valid until the server restarts, because the container's probes and the next backup use it.
# Without ACL, a server can have only one.
add_password() {
    has_login_password "$1" && [ "$new_password" != "$password" ] || return 1

    [ "$(printf '>%s' "$new_password" | connect -x acl setuser "${user:-default}")" != OK ] || return 0
    [ -z "$user" ] && [ "$(printf %s "$new_password" | connect -x config set requirepass)" = OK ] ||
        fail "the server refuses ACL SETUSER and CONFIG SET, so it takes the password only when it restarts"
}

set_passwords() { exec 3>&1; for_each_password add_password; }

# Print the configuration of a server that loads $dump. Arguments: its socket, and the modules.
snapshot_config() {
    ln -sf "$dump" "$work/source.rdb"
    printf '%s\n' "dir \"$work\"" 'dbfilename source.rdb' 'save ""' 'port 0' "unixsocket \"$1\"" 'databases 4096'
    shift
    for module; do [ ! -f "$module" ] || printf 'loadmodule %s\n' "$module"; done
}

serve() {
    snapshot_config "$scratch_socket" "$@" >"$work/config"
    exec "$scratch_server" "$work/config" --sanitize-dump-payload yes
}

# The scratch server is the temporary server of a restore. Replication would need a network.
restore_in_scratch() { restore_users; }

# Start the source, and wait until it has loaded $dump. Set $source to its process id, and $shell to this shell's.
start_source() {
    server=$(first_program valkey-server redis-server)
    source_port=$((20000 + $$ % 10000))

    {
        # shellcheck disable=SC2046
        snapshot_config source.sock $(list_modules)
        printf '%s\n' 'bind 127.0.0.1' "port $source_port" 'repl-diskless-sync yes' 'repl-diskless-sync-delay 0' \
            'aof-use-rdb-preamble no'
        cli config get masterauth | sed -n -e 's/["\\]/\\&/g' -e '2s/..*/requirepass "&"/p'
        # Without CONFIG, the password that the server will send is unknown. EXISTS takes any arguments.
        cli config get masterauth | grep -qx masterauth || printf 'rename-command %s\n' 'AUTH ""' 'EXISTS AUTH'
    } >"$work/config"

    : >"$work/log"
    rm -rf "$work/appendonlydir" "$work/appendonly.aof"
    "$server" "$work/config" >"$work/log" 2>&1 9>&- &
    source=$!
    IFS=' ' read -r shell _ </proc/self/stat

    until grep -qs 'Ready to accept' "$work/log"; do tick; done
}

ask_source() (
    cd "$work" || exit
    REDISCLI_AUTH=$(cli config get masterauth | sed -n 2p) "$client" -s source.sock "$@" </dev/null 2>/dev/null
)

# A server with an append-only file ignores a copied snapshot. So a temporary server loads the snapshot, and the real
# one replicates from it, which needs no restart.
restore() {
    unchanged=yes ticks=0
    has role:master || has master_host:127.0.0.1 || fail "the server is a replica"

    start_source

    # A replica exits if a snapshot has more databases than its own configuration.
    last=$(ask_source info keyspace | sed -n 's/^db\([0-9]*\):.*/\1/p' | tail -n 1)
    [ "${last:-0}" = 0 ] || expect OK select "$last"

    unchanged=
    if replicate; then
        until has master_link_status:up; do tick; done
        expect OK replicaof no one
    else
        send_commands
    fi

    # The data must survive a restart.
    until has aof_rewrite_scheduled:0 && has aof_rewrite_in_progress:0; do tick; done
    has aof_last_bgrewrite_status:ok || fail "the server cannot write its append-only file"

    restore_users
}

# Make the live Redis server a replica of the source. Fail if it refuses, or does not connect within five seconds.
replicate() {
    case $(cli replicaof 127.0.0.1 "$source_port") in OK*) ;; *) return 1 ;; esac

    deadline=$((ticks + 5))
    until grep -q 'asks for synchronization' "$work/log"; do
        [ "$ticks" -lt "$deadline" ] || { expect OK replicaof no one; return 1; }
        tick
    done
}

delete_keys="local cursor = '0'
repeat
    local page = redis.call('scan', cursor, 'count', 1000)
    for _, key in ipairs(page[2]) do redis.call('del', key) end
    cursor = page[1]
until cursor == '0'
return 'OK'"

# For a server that does not replicate: REPLICAOF is disabled, or it needs TLS or an account of the primary.
# The source converts the snapshot to an append-only file, whose commands are then sent to the emptied databases.
send_commands() {
    unchanged=yes
    ask_source bgrewriteaof
    until grep -q 'AOF rewrite finished successfully' "$work/log"; do
        if grep -q 'AOF rewrite terminated \(with error\|by\)' "$work/log"; then fail "cannot convert the snapshot"; fi
        tick
    done

    commands=$work/appendonlydir/appendonly.aof.1.base.aof
    [ -f "$commands" ] || commands=$work/appendonly.aof
    [ -f "$commands" ] || fail "cannot convert the snapshot"

    unchanged=
    [ "$(cli flushall)" = OK ] || ! has db || [ "$(cli eval 'return 1' 0)" = 1 ] ||
        { unchanged=yes; fail "the server refuses REPLICAOF, FLUSHALL and EVAL: allow one of them"; }
    for number in $(cli info keyspace | sed -n 's/^db\([0-9]*\):.*/\1/p'); do
        [ "$(cli -n "$number" eval "$delete_keys" 0)" = OK ] || fail "the server refused to delete its keys"
    done

    cli function flush
    connect --pipe <"$commands"

    cli bgsave schedule
    until has rdb_bgsave_in_progress:0; do tick; done
}

# End the replication, and stop the source.
source=
undo() {
    [ "$source" ] || return 0
    cli replicaof no one

    # The shell may have reaped the server, and its id may be in use again.
    if grep -q "^PPid:.$shell\$" "/proc/$source/status"; then
        # Its child, which sends the snapshot, must not be left to PID 1.
        # shellcheck disable=SC2046 # one argument for each process
        while grep -qs "^PPid:.$source\$" $(set +f; printf '%s\n' /proc/[0-9]*/status); do sleep 1; done
        kill -9 "$source"
    fi

    wait
    source=
}

# Wait a second. Fail after 1800 such waits, or if the source has ended.
tick() {
    ticks=$((ticks + 1))
    if [ "$ticks" -gt 1800 ] || ! kill -0 "$source"; then
        tail -n 5 "$work/log" >&2
        fail "cannot load the snapshot"
    fi
    sleep 1
}
