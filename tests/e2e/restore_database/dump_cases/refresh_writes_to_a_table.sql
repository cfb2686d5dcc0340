-- A materialized view whose function logs each refresh.
create table audit (id int);
create function record() returns int language sql as 'insert into public.audit values (1) returning 1';
create materialized view logged as select record();
create materialized view plain as table audit;
-- CHECK: select * from audit, plain
-- REFUSED: materialized view data public.logged: its query writes to a table
-- WARNING: public.logged: not compared
