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

backup() {
    mariadb=$(sql -e "SELECT VERSION() LIKE '%MariaDB%'")
    databases=$(sql -e "SELECT schema_name FROM information_schema.schemata WHERE schema_name NOT LIKE '%lost+found'
        AND schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema') ORDER BY 1")
    set -- --opt --single-transaction --routines --events --hex-blob --add-drop-database --max-allowed-packet=1G
    [ "$mariadb" = 1 ] || set -- "$@" --set-gtid-purged=OFF
    IFS='
'
    # shellcheck disable=SC2086 # one name per line
    [ -z "$databases" ] || connect "$dumper" "$@" --databases -- $databases
    accounts
    echo '-- end of dump'
}

restore() { sql --max-allowed-packet=1G <"$work/dump"; }
