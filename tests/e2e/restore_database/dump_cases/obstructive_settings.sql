-- Settings and event triggers that would stop a load or change its values.
create table item (tags text[], content bytea, span interval, price money, page xml, unknown bool default (1 = null));
insert into item values ('{a,NULL}', '\x00ff', '-1 day +2 hours', 12.5, 'a<b/>');
create materialized view slow as select pg_sleep(0.2)::text;
create function forbid() returns event_trigger language plpgsql as $$ begin raise 'schema is frozen'; end $$;
create event trigger frozen on ddl_command_start execute function forbid();
do $$ declare setting text; begin
  foreach setting in array array['default_transaction_read_only = on', 'array_nulls = off', 'bytea_output = escape',
                                 'intervalstyle = sql_standard', 'xmloption = document'] loop
    execute format('alter database %I set %s', current_database(), setting);
  end loop;
end $$;
-- CHECK: select tags[2] is null, md5(content), extract(epoch from span), price::numeric from item
