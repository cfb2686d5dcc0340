# PostgreSQL: the login and the dump. postgres_load.sh has the rest.
# The dump is a script for psql, with a section for the roles and one for each database. A random mark delimits them,
# which no row or function can imitate. Names of databases travel in hex.
first_program psql >/dev/null
first_program pg_dump >/dev/null

# During a load, a live database is named $previous and its OID. A datconnlimit of -2 marks an interrupted DROP.
previous=drkit_previous_
hex_name="encode(convert_to(datname, 'UTF8'), 'hex')"
is_dumped="datallowconn AND datconnlimit <> -2 AND datname !~ '^(template[01]|${previous}[0-9]+)\$|[\\n\\r]'
    AND pg_has_role(datdba, 'USAGE')"
scratch_user=$(printf '%s\n' "$@" | sed -n 's/^superuser=//p')

# A load replaces every other database, also "postgres".
export PGDATABASE=template1 PGAPPNAME=drkit PGCONNECT_TIMEOUT=30
export PGOPTIONS='-c search_path=pg_catalog -c role=none -c statement_timeout=0 -c lock_timeout=0
    -c idle_in_transaction_session_timeout=0 -c default_transaction_read_only=off -c client_min_messages=error
    -c standard_conforming_strings=on -c local_preload_libraries= -c exit_on_error=off -c default_transaction_deferrable=off'
unset PGSERVICE PGHOSTADDR PGCLIENTENCODING

sql() { psql -XAtqw -v ON_ERROR_STOP=1 "$@"; }

# Run a command in the database whose name in hex is $1.
within() (
    PGDATABASE=$(sql -c "SELECT convert_from(decode('$1', 'hex'), 'UTF8')") || exit
    shift
    "$@"
)

# Try the login on each of $hosts. Only a superuser counts, unless $any_role is set.
accepts() {
    export PGUSER="$user" PGPASSWORD="$password" PGHOST
    reply=

    for PGHOST in $hosts; do
        if answer=$(sql -c '' 2>&1); then
            is_admin=$(sql -c 'SHOW is_superuser')
            [ "$is_admin" = on ] || [ "$any_role" ]
            return
        fi
        reply=$reply$answer$IFS
    done

    return 1
}

try_role() {
    user=$1 password= tried=
    # shellcheck disable=SC2086
    accepts || try_variables $configured_variable configured $admin_passwords POSTGRES_PASSWORD POSTGRESQL_PASSWORD pgpassword
}

# POSTGRES_USER is the superuser in the official image, and the application's role in Bitnami's.
# That role sees less, so it never stands in for a wrong password of the superuser.
find_role() {
    any_role=$configured_user pgpassword=$PGPASSWORD
    admin_passwords="POSTGRES_POSTGRES_PASSWORD${IFS}POSTGRESQL_POSTGRES_PASSWORD${IFS}POSTGRESQL_ADMIN_PASSWORD"

    if [ "$scratch_socket" ]; then try_role "$scratch_user"; return; fi
    if [ "$configured_user" ]; then try_role "$configured_user"; return; fi

    named=$(first_variable POSTGRES_USER POSTGRESQL_USERNAME POSTGRESQL_USER POSTGRES_USERNAME PGUSER)
    for role in $named postgres; do try_role "$role" && return; done

    any_role=yes
    # shellcheck disable=SC2086
    [ "$named" ] && [ -z "$(first_variable $admin_passwords)" ] && try_role "$named"
}

# PGHOST is ignored, because in a workload that was restored beside its original, it may name the original.
# Lines 4 and 5 of postmaster.pid are the port and the directory of the socket.
log_in() {
    hosts="/var/run/postgresql$IFS/tmp${IFS}127.0.0.1"
    running=$(sed -n 4p "$PGDATA/postmaster.pid" 2>/dev/null) && hosts=$(sed -n 5p "$PGDATA/postmaster.pid")${IFS}127.0.0.1

    PGPORT=$(first_port "$running" "$(option port)" "$POSTGRESQL_PORT_NUMBER" "$PGPORT" 5432)
    [ -z "$scratch_socket" ] || hosts=${scratch_socket%/*} PGPORT=5432
    export PGPORT

    find_role || login_failed "and no password"

    # One owner's timeout must not end the dump of all databases. Older servers refuse these names.
    PGOPTIONS="$PGOPTIONS $(sql -c "SELECT string_agg('-c ' || name || '=0', ' ') FROM pg_settings
        WHERE name IN ('idle_session_timeout', 'transaction_timeout')")"
}

# While an image initializes its data directory, a temporary server runs that other pods cannot reach.
probe() {
    addresses=$(sql -c 'SHOW listen_addresses')
    case ${BITNAMI_APP_NAME:+bitnami}/$addresses in
    */ | bitnami/localhost | bitnami/127.0.0.1) fail "the server does not accept network connections yet" ;;
    esac
}

list_databases() { sql -c "SELECT $hex_name FROM pg_database WHERE $is_dumped ORDER BY datname"; }

# Start a dump, and set $mark.
dump_roles() {
    mark=$(sql -c "SELECT '-- drkit ' || md5(random()::text || random())")
    echo "$mark roles"
    [ "$is_admin" = on ] || set -- --no-role-passwords
    pg_dumpall -w --roles-only --database=template1 "$@"
    echo "$mark end"
}

backup() {
    databases=$(list_databases)
    [ "$databases" ] || fail "the role $user owns no database: set user and password_env in its entry of command_sources"

    dump_roles
    for database in $databases; do
        timescale=$(within "$database" sql -c "SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'")
        echo "$mark database $database $timescale"
        within "$database" pg_dump -w --create --no-tablespaces
        echo "$mark end"
    done

    echo "$mark complete"
}

describe() {
    sql <<SQL
SELECT 'server postgres ' || current_setting('server_version_num')::int / 10000 || '.';
SELECT 'argument superuser=' || rolname FROM pg_roles WHERE oid = 10;
SELECT 'argument owner=' || user WHERE '$is_admin' = 'off';
SELECT 'argument --' || name || '=' || setting FROM pg_settings WHERE name = 'cron.database_name';
SELECT format('warning the database %s is left out: %s', to_json(datname), CASE WHEN datname ~ '^$previous'
    THEN 'it has the data from before a restore; drop it if you do not need that' ELSE 'pg_dump cannot open it' END)
    FROM pg_database WHERE NOT ($is_dumped) AND datname !~ '^template[01]\$' AND pg_has_role(datdba, 'USAGE');
SQL

    [ "$is_admin" = on ] ||
        echo "warning the dump has no passwords, and only the databases of $user; for all of them, set POSTGRES_POSTGRES_PASSWORD"

    for database in $(list_databases); do
        within "$database" sql -c "SELECT 'argument extension=' || extname FROM pg_extension WHERE extname <> 'plpgsql'"
    done

    sql -c "SELECT CASE WHEN $is_dumped THEN 'dataset ' ELSE 'incomplete ' END || $hex_name FROM pg_database
        WHERE datname !~ '^template[01]\$'"
    echo 'no further datasets'
}

# FORCE came with PostgreSQL 13. A database with a subscription or an active replication slot is refused.
drop() {
    PGCLIENTENCODING=UTF8 sql -v "name=$1" >/dev/null <<'SQL'
SELECT format('ALTER DATABASE %I IS_TEMPLATE false', datname),
    format('DROP DATABASE %I %s', datname, CASE WHEN :SERVER_VERSION_NUM >= 130000 THEN '(FORCE)' END)
    FROM pg_database WHERE datname = :'name' \gexec
SQL
}

print_password_change() {
    case $1 in
    *_POSTGRES_PASSWORD | *_ADMIN_PASSWORD) role= ;;
    *) role=$(first_variable POSTGRES_USER POSTGRESQL_USERNAME POSTGRESQL_USER POSTGRES_USERNAME) ;;
    esac

    printf "ALTER ROLE \"%s\" PASSWORD '%s';\n" \
        "$(printf %s "${role:-postgres}" | sed 's/"/""/g')" "$(printf %s "$new_password" | sed "s/'/''/g")"
}

set_passwords() {
    exec 3>&1
    statements=$(for_each_password print_password_change)

    [ "$is_admin" = off ] || PGOPTIONS="$PGOPTIONS -c log_statement=none -c log_min_duration_statement=-1 -c log_min_error_statement=panic"
    printf '%s\n' "$statements" | sql --single-transaction -f - >/dev/null 2>&1 || fail "the server refused the passwords"
}
