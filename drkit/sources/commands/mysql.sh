# MariaDB and MySQL, as root over the server's socket.
MYSQL_PWD=$(first_variable MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD MYSQL_PWD)
[ -z "$MYSQL_PWD" ] || export MYSQL_PWD
client=$(first_program mariadb mysql)
dumper=$(first_program mariadb-dump mysqldump)

connect() { tool=$1; shift; "$tool" --user=root --host=localhost --protocol=socket --default-character-set=utf8mb4 "$@"; }
sql() { connect "$client" --batch --raw --skip-column-names --binary-mode "$@"; }

# While an image initializes its data directory, a temporary server runs without networking.
probe() {
    offline=$(sql -e 'SELECT @@skip_networking')
    [ "$offline" = 0 ] || fail "the server does not accept network connections yet"
}

# Print the results of the SHOW statements that a query generates.
show() {
    statements=$(sql -e "$1")
    lines=$(printf '%s\n' "$session_setup" "$statements" | sql)
    printf '%s\n' "$lines" | sed -e '/^$/d' -e 's/^CREATE USER /&IF NOT EXISTS /' -e 's/$/;/'
}

# Roles come before the users that have them. The image creates the excluded accounts.
accounts() {
    from="FROM mysql.user WHERE user NOT IN ('root', 'mysql', 'healthcheck', 'mariadb.sys') AND user NOT LIKE 'mysql.%'"
    account="QUOTE(user), '@', QUOTE(host), ';'"
    session_setup=
    if [ "$mariadb" = 1 ]; then
        sql -e "SELECT CONCAT('CREATE ROLE IF NOT EXISTS ', QUOTE(user), ';') $from AND host = '' AND user <> 'PUBLIC'"
        show "SELECT CONCAT('SHOW GRANTS FOR ', QUOTE(user), ';') $from AND host = '' AND user <> 'PUBLIC'"
        from="$from AND host <> ''"
    else
        session_setup='/*!80017 SET print_identified_with_as_hex = ON */;'
        from="$from ORDER BY account_locked DESC"
    fi
    show "SELECT CONCAT('SHOW CREATE USER ', $account) $from"
    show "SELECT CONCAT('SHOW GRANTS FOR ', $account) $from"
}

# Lists have one name per line.
IFS='
'
staging=drkit_unverified

list_databases() {
    sql -e "SELECT schema_name FROM information_schema.schemata WHERE schema_name NOT LIKE '%lost+found'
        AND schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema', '$staging') ORDER BY 1"
}

detect_flavor() { mariadb=$(sql -e "SELECT VERSION() LIKE '%MariaDB%'"); }

dump_tables() {
    [ "$mariadb" = 1 ] || set -- --set-gtid-purged=OFF "$@"
    connect "$dumper" --opt --single-transaction --hex-blob --max-allowed-packet=1G "$@"
}

dump_databases() {
    # shellcheck disable=SC2086
    [ -z "$databases" ] || dump_tables --routines --events --add-drop-database "$@" --databases -- $databases
}

backup() {
    detect_flavor
    databases=$(list_databases)
    dump_databases
    accounts
    echo '-- end of dump'
}

# A server may hold data that its present settings would refuse. These two cannot be set for a session.
lift_limits() {
    [ -s "$work/limits" ] || sql -e "SELECT CONCAT('SET GLOBAL max_allowed_packet = ', @@GLOBAL.max_allowed_packet,
        ', GLOBAL log_bin_trust_function_creators = ', @@log_bin_trust_function_creators + 0)" >"$work/limits"
    sql -e 'SET GLOBAL max_allowed_packet = 1073741824, GLOBAL log_bin_trust_function_creators = 1'
}

undo() {
    [ -s "$work/limits" ] || return 0
    sql <"$work/limits"
    sql -e "SET sql_log_bin = 0; DROP DATABASE IF EXISTS $staging"
}

# Print only the errors: the client also prints each failed statement, with its rows. With --force it reports success.
load() {
    lenient='SET innodb_strict_mode = 0 /*M! , check_constraint_checks = 0, max_statement_time = 0 */'
    exit_status=0
    sql --max-allowed-packet=1G --init-command="$lenient" "$@" 2>"$work/log" || exit_status=$?
    if grep -a -m 3 '^ERROR' "$work/log" >&2; then exit 1; fi
    [ "$exit_status" = 0 ] || { tail -n 1 "$work/log" >&2; exit 1; }
}

restore() { lift_limits; load <"$dump"; }
revert() { lift_limits; load --force <"$dump"; }

# Show that the server accepts the live tables of a database again, and has room for them.
check_reloadable() {
    tables=$(sql --database="$1" -e "SELECT table_name FROM information_schema.tables
        WHERE table_schema = DATABASE() AND table_type <> 'VIEW'")
    [ "$tables" ] || return 0
    {
        echo "SET sql_log_bin = 0; DROP DATABASE IF EXISTS $staging; CREATE DATABASE $staging;"
        echo "USE $staging;"
        # shellcheck disable=SC2086
        dump_tables --skip-triggers $history -- "$1" $tables || echo "; SIGNAL SQLSTATE '45000';"
    } | load >/dev/null
}

# Save the databases that the dump replaces. A revert also drops those that the dump adds.
save() {
    detect_flavor
    lift_limits
    replaced=$(LC_ALL=C sed -n 's/^USE `\(\([^`]\|``\)*\)`;$/\1/p' "$dump")
    replaced=$(printf '%s\n' "$replaced" | grep -aivx -e mysql -e sys) || [ $? = 1 ] # a routine can imitate that line
    printf '%s\n' "$replaced" | sed 's/``/`/g' >"$work/replaced"
    list_databases >"$work/existing"
    databases=$(grep -aiFx -f "$work/replaced" "$work/existing") || [ $? = 1 ]
    history=$("$dumper" --help | grep -o -m 1 -e --dump-history) || :
    for database in $databases; do check_reloadable "$database"; done
    broken_views=$(sql -e "SELECT CONCAT('--ignore-table=', table_schema, '.', table_name)
        FROM information_schema.tables WHERE table_type = 'VIEW' AND (table_comment <> 'VIEW'
            OR (table_schema, table_name) NOT IN (SELECT table_schema, table_name FROM information_schema.columns))")
    echo 'SET foreign_key_checks = 0;'
    for database in $replaced; do printf 'DROP DATABASE IF EXISTS `%s`;\n' "$database"; done
    # shellcheck disable=SC2086
    dump_databases $history $broken_views
    accounts
}
