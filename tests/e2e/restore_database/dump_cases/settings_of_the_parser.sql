-- A materialized view depends on settings under which the statements of a dump would be misread.
do $$ declare setting text; begin
  foreach setting in array '{array_nulls=off,transform_null_equals=on,quote_all_identifiers=on,xmloption=document}'::text[] loop
    execute format('alter database %I set %s', current_database(), setting);
    execute 'set ' || setting;
  end loop;
end $$;
create table item (amount int, tags text, page xml);
insert into item values (null, '{NULL}', xmlparse(content 'a<b/>'));
create function is_unknown(amount int) returns bool language plpgsql as 'begin return amount = null; end';
create materialized view summary as
  select is_unknown(amount), (tags::text[])[1] as tag, xml_is_well_formed(page::text), quote_ident('a') from item;
-- CHECK: table summary
