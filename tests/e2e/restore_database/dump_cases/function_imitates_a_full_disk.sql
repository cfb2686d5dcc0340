-- The text of a function's error is that of a failure of the server, which would stop the restore.
create table switch as select false as fails;
create function export() returns int language plpgsql as $$ begin
  if (table public.switch) then raise 'could not write report' using hint = 'try later'; end if; return 1; end $$;
create materialized view report as select export();
update switch set fails = true;
-- REFUSED: materialized view data public.report: a function raised the error
-- WARNING: materialized view public.report: not compared
-- REPAIR: update switch set fails = false
