-- An event trigger that fires even on replicas, and a materialized view that advances a sequence.
create sequence number;
create materialized view numbered as select nextval('number') > 0;
create table audit (command text);
create function record() returns event_trigger language plpgsql
  as $$ begin insert into public.audit values (tg_tag); end $$;
create event trigger record on ddl_command_end execute function record();
alter event trigger record enable always;
comment on event trigger record is 'kept';
-- CHECK: select count(*) from audit
-- CHECK: select evtenabled, obj_description(oid) from pg_event_trigger
