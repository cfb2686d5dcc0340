# MariaDB and MySQL: the login and the dump. mysql_load.sh has the rest.
case $scratch_server in mysqld) client=mysql dumper=mysqldump ;; *)
    client=$(first_program mariadb mysql)
    dumper=$(first_program mariadb-dump mysqldump) ;;
esac

# mysql_load.sh tries a load in the database $staging. $session undoes settings that would limit this script's queries.
staging=drkit_unverified
system_databases="BINARY 'mysql', 'sys', 'information_schema', 'performance_schema', '$staging'"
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

# MySQL 8.4 knows only the first statement, and MariaDB 10.4 only the second. An ordinary account may run neither.
role() {
    sources=$(sql -e 'SHOW REPLICA STATUS' 2>/dev/null || sql -e 'SHOW SLAVE STATUS' 2>/dev/null || :)
    group=$(sql -e "SHOW GLOBAL VARIABLES WHERE variable_name = 'wsrep_on' AND value = 'ON'
        OR variable_name = 'group_replication_group_name' AND value <> ''")

    if [ "$group" ]; then echo peer; elif [ "$sources" ]; then echo replica; else echo primary; fi
}

# Print the SQL expression that quotes the identifier in a column.
quoted() { printf '%s' "'\`', REPLACE($1, '\`', '\`\`'), '\`'"; }
table_name="$(quoted table_schema), '.', $(quoted table_name)"
incomplete="CONCAT('incomplete ', HEX(table_schema))"
is_user_table="table_schema NOT IN ($system_databases)"
all_databases="information_schema.schemata WHERE schema_name NOT LIKE '%lost+found' AND schema_name NOT IN ($system_databases)"
all_views="information_schema.tables WHERE table_type = 'VIEW' AND $is_user_table
    AND CONCAT(table_schema, table_name) NOT LIKE '%\n%'"

# Print the results of the statements that a query generates.
run_generated() {
    statements=$(sql -e "$1") || return
    printf '%s\n' '/*!80017 SET print_identified_with_as_hex = ON */;' "$statements" | sql
}

# Print the results of generated SHOW statements as a script.
show() {
    lines=$(run_generated "$1") || exit
    printf '%s\n' "$lines" | sed -e '/^$/d' -e 's/^CREATE USER /&IF NOT EXISTS /' -e 's/$/;/'
}

# Print what the databases need: plugins, tablespaces, roles and users. Set $grants.
# The image creates the excluded accounts. MariaDB's own grants for root would change its password on the target.
accounts() {
    grants=
    [ "$is_admin" ] || return 0

    sql -e "SELECT CONCAT('INSTALL PLUGIN ', $(quoted plugin_name), ' SONAME ', QUOTE(plugin_library), ';')
        FROM information_schema.plugins WHERE plugin_library IS NOT NULL AND plugin_status = 'ACTIVE'
        AND plugin_type IN ('AUTHENTICATION', 'STORAGE ENGINE', 'FTPARSER')"

    from="FROM mysql.user WHERE NOT (host IN ('localhost', '127.0.0.1', '::1', LOWER(@@hostname))
        AND (user IN ('root', 'mysql', 'healthcheck', 'mariadb.sys') OR user LIKE 'mysql.%'))"
    name="QUOTE(user), IF(host = '' AND $mariadb, '', CONCAT('@', QUOTE(host))), ';'"
    if [ "$mariadb" = 1 ]; then
        # Without name resolution, MariaDB ignores the accounts of a host name, and cannot show them.
        from="$from AND (NOT @@skip_name_resolve OR host IN ('', 'localhost') OR host REGEXP '[:%_/]|^[0-9.]+\$')"
        sql -e "SELECT CONCAT('CREATE ROLE IF NOT EXISTS ', $name) $from AND host = '' AND user <> 'PUBLIC'"
        show "SELECT CONCAT('SHOW CREATE USER ', $name) $from AND host <> ''"
    else
        sql -e "/*!80014 SELECT CONCAT('CREATE TABLESPACE ', $(quoted name), ';') FROM information_schema.innodb_tablespaces
            WHERE space_type = 'General' AND name <> 'mysql' */"
        sql -e "/*!80016 SELECT 'SET PERSIST partial_revokes = ON;' FROM DUAL WHERE @@partial_revokes */"
        show "SELECT CONCAT('SHOW CREATE USER ', $name) $from
            ORDER BY /*!80000 (user, host) IN (SELECT user, host FROM mysql.default_roles), */ account_locked DESC"
    fi

    grant_all="CONCAT('GRANT ALL ON *.* TO root@', QUOTE(host), IF(grant_priv = 'Y', ' WITH GRANT OPTION', ''))"
    grants=$(show "SELECT IF(user = 'root' AND super_priv = 'Y', CONCAT('SELECT ', QUOTE($grant_all), ';'),
        CONCAT('SHOW GRANTS FOR ', $name)) $from ORDER BY host")
    grants=$grants$IFS$(split_column_grants)
}

# A grant outlives its column, and the server then refuses the whole statement. So repeat its parts one by one.
split_column_grants() {
    target="' ON ', $(quoted db), '.', $(quoted table_name), ' TO ', $name"
    sql -e "SELECT CONCAT('GRANT ', REPLACE(REPLACE(table_priv, 'Grant', 'Grant option'), 'versioning rows', 'history'),
            $target) FROM mysql.tables_priv WHERE table_priv <> '' AND column_priv <> '';
        SELECT CONCAT('GRANT ', REPLACE(CONCAT(column_priv, ','), ',', CONCAT(' (', $(quoted column_name), '), ')), 'USAGE',
            $target) FROM mysql.columns_priv WHERE column_priv <> ''"
}

# A database that uses the sequence of another one comes last.
list_databases() {
    sql -e "SELECT schema_name FROM $all_databases
        ORDER BY schema_name IN (SELECT table_schema FROM information_schema.columns WHERE $mariadb AND $is_user_table
            AND LOCATE('nextval(', REPLACE(column_default, CONCAT('nextval(', $(quoted table_schema)), ''))), 1"
}

# Print in hex the views at which the dump would stop, because they need a missing table, column, function or account.
list_broken_views() {
    views=$(sql -e "SELECT CONCAT('SHOW FIELDS FROM ', $table_name, ';\n-- ', HEX(CONCAT($table_name))) FROM $all_views") || return
    for line in $(printf '%s\n' "$views" | sed 's/^-- .*//' | sql --force 2>&1 >/dev/null |
        sed -n 's/^ERROR [134][0-9]* ([0-9A-Z]*) at line \([0-9]*\):.*/\1/p'); do
        printf '%s\n' "$views" | sed -n "$((line + 1))s/^-- //p"
    done
}

# Print the condition that a view is in a list of names in hex.
is_among() { printf %s "FIND_IN_SET(HEX(CONCAT($table_name)), '$(printf %s "$1" | tr '\n' ,)')"; }

# Print in hex the views that select from views, one line for each depth. MySQL 5.7 has no recursive queries.
list_nested_views() {
    sql -e "SET group_concat_max_len = 1048576;
        WITH RECURSIVE v AS (SELECT CAST(CONCAT($table_name) AS BINARY) AS name, CAST(view_definition AS BINARY) AS body
            FROM information_schema.views WHERE $is_user_table LIMIT 100000),
        nested AS (SELECT name, 0 AS depth FROM v UNION SELECT v.name, depth + 1 FROM nested
            JOIN v ON v.name <> nested.name AND LOCATE(nested.name, body) WHERE depth < 30)
        SELECT GROUP_CONCAT(HEX(name)) FROM (SELECT name, MAX(depth) AS depth FROM nested GROUP BY name) deepest
        WHERE depth > 0 GROUP BY depth ORDER BY depth" || :
}

# Print the option $1 if this version of the dump tool has it.
dumper_option() { "$dumper" --help | grep -o -m 1 -e "$1" || :; }

# Print $1 if the query $2 fails because the server cannot read its own catalog: mariadb-upgrade has not run after an
# update of the image, or the event scheduler is disabled. Otherwise print the result.
query_catalog() {
    answer=$(sql -e "$2" 2>&1) || case $answer in
    *'ERROR 1558 '* | *'ERROR 1577 '* | *'ERROR 1545 '* | *'ERROR 1728 '* | *'ERROR 1805 '*) answer=$1 ;;
    *) printf '%s\n' "$answer" >&2; exit 1 ;;
    esac
    printf '%s\n' "$answer" | tail -n 1
}

# Set the options that depend on the server's content.
choose_options() {
    broken_views=$(list_broken_views)
    is_broken=$(is_among "$broken_views")

    history=$(dumper_option --dump-history)
    [ -z "$history" ] || history=$(sql -e "SELECT IF(COUNT(*), '', '$history') FROM information_schema.columns
        WHERE generation_expression = 'ROW START' AND data_type = 'bigint' AND $is_user_table")

    routines=$(query_catalog --skip-routines "SELECT IF(COUNT(*), '--skip-routines', '--routines')
        FROM information_schema.routines WHERE routine_definition IS NULL AND routine_schema NOT IN ($system_databases)")
    events=$(query_catalog --skip-events "SELECT IF(COUNT(*), '--events', '--events=0') FROM information_schema.events")
}

dump_tables() {
    if [ "$mariadb" = 0 ]; then
        set -- --loose-set-gtid-purged=OFF --loose-init-command='SET max_execution_time = 0, sql_big_selects = 1' "$@"
    fi

    # shellcheck disable=SC2086
    connect "$dumper" --opt --comments --no-tablespaces --single-transaction --hex-blob --max-allowed-packet=1G $history "$@"
}

# Print the statement that selects $database, and set $views to its valid views that meet the condition $1.
# Print nothing if there are none.
select_views() {
    valid_views="table_name FROM $all_views AND BINARY table_schema = DATABASE() AND NOT $is_broken AND $1"
    views=$(sql --database="$database" -e "SELECT $valid_views")
    [ -z "$views" ] || printf '%s\n' "$database" | sed 's/`/``/g;s/.*/`&`/;h;s/^/-- Current Database: /p;g;s/.*/USE &;/'
}

# Dump the valid views that meet the condition $1.
dump_views() {
    for database in $databases; do
        select_views "$1"
        # shellcheck disable=SC2086
        [ -z "$views" ] || dump_tables --no-data --skip-triggers -- "$database" $views
    done
}

# A view needs the grants of its definer, and a grant needs its table or view. So views are placeholders at first.
# Those have other types, so each is replaced before the views that select from it.
dump_databases() {
    accounts

    ignored=$(sql -e "SELECT CONCAT('--ignore-table=', table_schema, '.', table_name) FROM $all_views")
    # shellcheck disable=SC2086
    [ -z "$databases" ] || dump_tables $routines $events $ignored --add-drop-database --databases -- $databases

    for database in ${ignored:+$databases}; do
        select_views TRUE
        [ -z "$views" ] || sql --database="$database" -e "SET group_concat_max_len = 1048576;
            SELECT CONCAT('CREATE VIEW ', $(quoted 'MIN(table_name)'), ' AS SELECT ',
                GROUP_CONCAT('1 AS ', $(quoted column_name)), ';') FROM information_schema.columns
            WHERE table_schema = DATABASE() AND BINARY table_name IN (SELECT $valid_views) GROUP BY BINARY table_name"
    done

    printf '%s\n' "$grants"

    [ "$ignored" ] || return 0
    nested=$(list_nested_views)
    dump_views "NOT $(is_among "$nested")"
    for level in $nested; do dump_views "$(is_among "$level")"; done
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

# Print "the dump $1 COLUMN $2" for each column that meets the condition $3, and has a value n that meets $4.
# Its database is incomplete. So is each database with such a column if the values cannot be checked.
warn_about_values() {
    column=$(quoted column_name)
    columns="information_schema.columns JOIN information_schema.tables USING (table_schema, table_name)
        WHERE $3 AND table_type <> 'VIEW' AND $is_user_table"

    run_generated "SELECT CONCAT('SELECT ', QUOTE(CONCAT('warning the dump $1 ', $table_name, '.', $column, ' $2\n', $incomplete)),
        ' FROM (SELECT ', $column, ' AS n FROM ', $table_name, ') t WHERE $4 LIMIT 1;') FROM $columns" ||
        sql -e "SELECT DISTINCT $incomplete FROM $columns"
}

describe() {
    sql -e "SELECT CONCAT('server ', IF($mariadb, 'mariadbd ', 'mysqld '), VERSION());
        SELECT CONCAT('argument --innodb-page-size=', @@innodb_page_size);
        SELECT CONCAT('argument --lower-case-table-names=', @@lower_case_table_names > 0)"

    choose_options
    [ "$is_admin" ] || echo "warning the dump has no accounts, and only the databases of ${account##*account }; for all of them, set MARIADB_ROOT_PASSWORD or MYSQL_ROOT_PASSWORD"

    keyword=dataset
    if [ "$routines" != --routines ]; then
        echo 'warning the routines are left out: the account cannot read all of them, or mariadb-upgrade has not run'
        keyword=incomplete
    fi
    if [ "$events" = --skip-events ] && [ "$(sql -e 'SELECT COUNT(*) FROM mysql.event')" != 0 ]; then
        echo 'warning the events are left out: their scheduler is disabled, or mariadb-upgrade has not run'
        keyword=incomplete
    fi
    sql -e "SELECT CONCAT('$keyword ', HEX(schema_name)) FROM $all_databases"

    sql -e "SELECT CONCAT('warning the view ', table_schema, '.', table_name, ' is left out, because it is invalid\n', $incomplete)
        FROM $all_views AND $is_broken"
    [ "$history" ] || sql -e "SELECT CONCAT('warning the history of ', $table_name, ' cannot be dumped\n', $incomplete)
        FROM information_schema.tables WHERE table_type = 'SYSTEM VERSIONED'"

    # --single-transaction covers only the engines that have transactions.
    sql -e "SELECT CONCAT('warning tables without transactions are not dumped at the same moment as the others, such as ',
            MIN(CONCAT(table_schema, '.', table_name, ' (', engine, ')')), '; to change that: ALTER TABLE NAME ENGINE = InnoDB')
        FROM information_schema.tables JOIN information_schema.engines USING (engine)
        WHERE transactions = 'NO' AND table_type = 'BASE TABLE' AND $is_user_table HAVING COUNT(*)"

    warn_about_values 'rounds' 'to six digits: change FLOAT to DOUBLE' \
        "data_type = 'float' AND numeric_scale IS NULL" 'n <> CAST(CONCAT(n) AS FLOAT)'
    warn_about_values 'loses the values of' 'that have emoji: change ENUM or SET to VARCHAR' \
        "data_type IN ('enum', 'set') AND LOCATE('?', column_type)" \
        'LENGTH(CONVERT(n USING utf8mb4)) - LENGTH(CONVERT(n USING utf8)) > 0'

    [ -z "$is_admin" ] || echo 'no further datasets'
}

# Another added database may refer to this one. An open transaction of a client must not block the undo for long.
drop() {
    name=$(printf %s "$1" | sed 's/`/``/g')
    printf 'SET foreign_key_checks = 0, lock_wait_timeout = 60; DROP DATABASE IF EXISTS `%s`;\n' "$name" | sql
}

sql_literal() { printf "'%s'" "$(printf %s "$1" | sed -e 's/\\/\\\\/g' -e "s/'/''/g")"; }

# Print a query that generates the statement for each host of the account.
print_password_change() {
    case $1 in
    *_ROOT_PASSWORD) name=$(first_variable MARIADB_ROOT_USER MYSQL_ROOT_USER) && name=${name:-root} ;;
    *) name=$(first_variable MARIADB_USER MYSQL_USER) ;;
    esac

    printf "SELECT CONCAT('ALTER USER ', QUOTE(user), '@', QUOTE(host), ' IDENTIFIED BY ', QUOTE(%s), ';')
        FROM mysql.user WHERE user = %s AND user <> '';\n" "$(sql_literal "$new_password")" "$(sql_literal "$name")"
}

# One session runs all statements, because they may change the password that it has logged in with.
set_passwords() {
    exec 3>&1
    queries=$(for_each_password print_password_change)

    statements=$(printf '%s\n' "$queries" | sql 2>/dev/null) || fail "the account may not change passwords"
    printf '%s\n' "$statements" | sql >/dev/null 2>&1 || fail "the server refused the passwords"
}
