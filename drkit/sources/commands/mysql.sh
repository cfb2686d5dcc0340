# MariaDB and MySQL: the login and the dump. mysql_load.sh has the rest.
case $scratch_server in mysqld) client=mysql dumper=mysqldump ;; *)
    client=$(first_program mariadb mysql)
    dumper=$(first_program mariadb-dump mysqldump) ;;
esac
staging=drkit_unverified
system_databases="'mysql', 'sys', 'information_schema', 'performance_schema', '$staging'"
session="SET sql_mode = '', autocommit = 1, sql_safe_updates = 0, sql_select_limit = 18446744073709551615,
    sql_big_selects = 1 /*M! , max_statement_time = 0 */ /*!50708 , max_execution_time = 0 */"

connect() {
    tool=$1; shift
    # shellcheck disable=SC2086
    "$tool" $route ${user:+"--user=$user"} --default-character-set=utf8mb4 "$@"
}
sql() { connect "$client" --batch --raw --skip-column-names --binary-mode --init-command="$session" "$@"; }

# Try the socket, then TCP without the option files, whose password would override $password.
accepts() {
    unset MYSQL_PWD
    [ -z "$password" ] || export MYSQL_PWD="$password"
    reply=
    for route in "--host=localhost$IFS--protocol=socket${socket:+$IFS--socket=$socket}" \
        ${socket:+"--no-defaults$IFS--host=localhost$IFS--socket=$socket"} \
        "--no-defaults$IFS--host=127.0.0.1$IFS--port=$port$IFS--loose-get-server-public-key"; do
        # The anonymous account sees no data.
        if account=$(sql -e "SELECT CONCAT('account ', CURRENT_USER())" 2>&1); then
            case $account in *'account @'*) ;; *) return 0 ;; esac
        fi
        reply=$reply$account$IFS
    done
    return 1
}

# The application's account sees less, so it never stands in for a wrong root password.
find_account() {
    user=${configured_user:-$(first_variable MARIADB_ROOT_USER MYSQL_ROOT_USER)}
    user=${user:-root}
    try_variables MYSQL_PWD $configured_variable configured MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD && return
    accepts && return
    [ -z "$has_password$configured_user" ] || return 1
    user=
    accepts && return
    user=$(first_variable MARIADB_USER MYSQL_USER)
    try_variables MARIADB_PASSWORD MYSQL_PASSWORD
}

log_in() {
    socket=${scratch_socket:-$(option socket)}
    socket=${socket:-$MYSQL_UNIX_PORT}
    port=$(first_port "$(option port)" "$MARIADB_PORT_NUMBER" "$MYSQL_PORT_NUMBER" "$MYSQL_TCP_PORT" 3306)
    find_account || login_failed "the client's option files and no password"
    mariadb=$(sql -e "SELECT VERSION() LIKE '%MariaDB%'")
    is_admin=$(sql -e 'SELECT 1 FROM mysql.user LIMIT 1' 2>/dev/null) || :
}

# While an image initializes its data directory, a temporary server runs without networking.
probe() {
    offline=$(sql -e 'SELECT @@skip_networking')
    [ "$offline" = 0 ] || fail "the server does not accept network connections yet"
}

# Print the SQL expression that quotes the identifier in a column.
quoted() { printf '%s' "'\`', REPLACE($1, '\`', '\`\`'), '\`'"; }
table_name="$(quoted table_schema), '.', $(quoted table_name)"
is_user_table="table_schema NOT IN ($system_databases)"
all_views="information_schema.tables WHERE table_type = 'VIEW' AND $is_user_table
    AND CONCAT(table_schema, table_name) NOT LIKE '%\n%'"

# Print the results of the statements that a query generates.
run_generated() {
    statements=$(sql -e "$1") || return
    printf '%s\n' '/*!80017 SET print_identified_with_as_hex = ON */;' "$statements" | sql
}

show() {
    lines=$(run_generated "$1") || exit
    printf '%s\n' "$lines" | sed -e '/^$/d' -e 's/^CREATE USER /&IF NOT EXISTS /' -e 's/$/;/'
}

# Print what the databases need: plugins, tablespaces, roles and users. Set $grants.
# The image creates the excluded accounts.
accounts() {
    grants=
    [ "$is_admin" ] || return 0
    sql -e "SELECT CONCAT('INSTALL PLUGIN ', $(quoted plugin_name), ' SONAME ', QUOTE(plugin_library), ';')
        FROM information_schema.plugins WHERE plugin_library IS NOT NULL AND plugin_status = 'ACTIVE'
        AND plugin_type IN ('AUTHENTICATION', 'STORAGE ENGINE', 'FTPARSER')"
    from="FROM mysql.user WHERE user NOT IN ('root', 'mysql', 'healthcheck', 'mariadb.sys') AND user NOT LIKE 'mysql.%'"
    name="QUOTE(user), IF(host = '' AND $mariadb, '', CONCAT('@', QUOTE(host))), ';'"
    if [ "$mariadb" = 1 ]; then
        sql -e "SELECT CONCAT('CREATE ROLE IF NOT EXISTS ', $name) $from AND host = '' AND user <> 'PUBLIC'"
        show "SELECT CONCAT('SHOW CREATE USER ', $name) $from AND host <> ''"
    else
        sql -e "/*!80014 SELECT CONCAT('CREATE TABLESPACE ', $(quoted name), ';') FROM information_schema.innodb_tablespaces
            WHERE space_type = 'General' AND name <> 'mysql' */"
        show "SELECT CONCAT('SHOW CREATE USER ', $name) $from ORDER BY account_locked DESC"
    fi
    grants=$(show "SELECT CONCAT('SHOW GRANTS FOR ', $name) $from ORDER BY host")
}

list_databases() {
    sql -e "SELECT schema_name FROM information_schema.schemata
        WHERE schema_name NOT LIKE '%lost+found' AND schema_name NOT IN ($system_databases) ORDER BY 1"
}

# Print in hex the views at which the dump would stop, because they need a missing table, column, function or account.
list_broken_views() {
    views=$(sql -e "SELECT CONCAT('SHOW FIELDS FROM ', $table_name, ';\n-- ', HEX(CONCAT($table_name))) FROM $all_views") || return
    for line in $(printf '%s\n' "$views" | sed 's/^-- .*//' | sql --force 2>&1 >/dev/null |
        sed -n 's/^ERROR [134][0-9]* ([0-9A-Z]*) at line \([0-9]*\):.*/\1/p'); do
        printf '%s\n' "$views" | sed -n "$((line + 1))s/^-- //p"
    done
}

dumper_option() { "$dumper" --help | grep -o -m 1 -e "$1" || :; }

# Set the options that depend on the server's content.
choose_options() {
    broken_views=$(list_broken_views)
    is_broken="FIND_IN_SET(HEX(CONCAT($table_name)), '$(printf %s "$broken_views" | tr '\n' ,)')"
    history=$(dumper_option --dump-history)
    [ -z "$history" ] || history=$(sql -e "SELECT IF(COUNT(*), '', '$history') FROM information_schema.columns
        WHERE generation_expression = 'ROW START' AND data_type = 'bigint' AND $is_user_table")
    routines=$(sql -e "SELECT IF(COUNT(*), '', '--routines') FROM information_schema.routines
        WHERE routine_definition IS NULL AND routine_schema NOT IN ($system_databases)")
    events=$(sql -e "SELECT IF(COUNT(*), '--events', '') FROM information_schema.events")
}

dump_tables() {
    if [ "$mariadb" = 0 ]; then
        set -- --loose-set-gtid-purged=OFF --loose-init-command='SET max_execution_time = 0, sql_big_selects = 1' "$@"
    fi
    # shellcheck disable=SC2086
    connect "$dumper" --opt --comments --no-tablespaces --single-transaction --hex-blob --max-allowed-packet=1G $history "$@"
}

# Print the statement that selects $database, and set $views to its valid views. Print nothing if there are none.
select_views() {
    valid_views="table_name FROM $all_views AND BINARY table_schema = DATABASE() AND NOT $is_broken"
    views=$(sql --database="$database" -e "SELECT $valid_views")
    [ -z "$views" ] || printf '%s\n' "$database" | sed 's/`/``/g;s/.*/`&`/;h;s/^/-- Current Database: /p;g;s/.*/USE &;/'
}

# A view needs the grants of its definer, and a grant needs its table or view. So views are placeholders at first.
dump_databases() {
    accounts
    ignored=$(sql -e "SELECT CONCAT('--ignore-table=', table_schema, '.', table_name) FROM $all_views")
    # shellcheck disable=SC2086
    [ -z "$databases" ] || dump_tables $routines $events $ignored --add-drop-database --databases -- $databases
    for database in ${ignored:+$databases}; do
        select_views
        [ -z "$views" ] || sql --database="$database" -e "SET group_concat_max_len = 1048576;
            SELECT CONCAT('CREATE VIEW ', $(quoted 'MIN(table_name)'), ' AS SELECT ',
                GROUP_CONCAT('1 AS ', $(quoted column_name)), ';') FROM information_schema.columns
            WHERE table_schema = DATABASE() AND BINARY table_name IN (SELECT $valid_views) GROUP BY BINARY table_name"
    done
    printf '%s\n' "$grants"
    for database in ${ignored:+$databases}; do
        select_views
        # shellcheck disable=SC2086
        [ -z "$views" ] || dump_tables --no-data --skip-triggers -- "$database" $views
    done
}

# An ordinary account cannot lift the server's limits. The first line lets a scratch server load as that account.
backup() {
    [ "$is_admin" ] || sql -e "SET @user = QUOTE(SUBSTRING_INDEX(CURRENT_USER(), '@', 1));
        SET @account = CONCAT(@user, '@', QUOTE(SUBSTRING_INDEX(CURRENT_USER(), '@', -1)));
        SELECT CONCAT('-- scratch server: CREATE USER ', @account, '; GRANT ALL ON \`%\`.* TO ', @account,
            '; SET GLOBAL max_allowed_packet = ', @@max_allowed_packet, '; SELECT ', @user)"
    databases=$(list_databases)
    choose_options
    dump_databases
    echo '-- end of dump'
}

describe() {
    sql -e "SELECT CONCAT('server ', IF($mariadb, 'mariadbd ', 'mysqld '), VERSION())"
    choose_options
    [ "$is_admin" ] || echo "warning the dump has no accounts, and only the databases of ${account##*account }; for all of them, set MARIADB_ROOT_PASSWORD or MYSQL_ROOT_PASSWORD"
    [ "$routines" ] || echo 'warning the routines are left out, because the account cannot read all of them'
    sql -e "SELECT CONCAT('warning the view ', table_schema, '.', table_name, ' is left out, because it is invalid')
        FROM $all_views AND $is_broken"
    [ "$history" ] || sql -e "SELECT CONCAT('warning the history of ', $table_name, ' cannot be dumped')
        FROM information_schema.tables WHERE table_type = 'SYSTEM VERSIONED'"
    column=$(quoted column_name)
    run_generated "SELECT CONCAT('SELECT ',
        QUOTE(CONCAT('warning the dump rounds ', $table_name, '.', $column, ' to six digits: change FLOAT to DOUBLE')),
        ' FROM (SELECT ', $column, ' AS n FROM ', $table_name, ' LIMIT 100000) t WHERE n <> CAST(CONCAT(n) AS FLOAT) LIMIT 1;')
        FROM information_schema.columns JOIN information_schema.tables USING (table_schema, table_name)
        WHERE column_type = 'float' AND table_type <> 'VIEW' AND $is_user_table" || :
}
