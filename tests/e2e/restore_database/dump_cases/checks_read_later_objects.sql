-- A domain that an array uses cannot get its check back, and materialized views are refreshed last.
create table currency as select 'EUR' as code;
create materialized view codes as table currency;
create function in_table(text) returns bool stable language sql as 'select $1 in (table public.currency)';
create function in_view(text) returns bool stable language sql as 'select $1 in (table public.codes)';
create domain currency_code as text check (in_table(value));
create table account (main currency_code, others currency_code[]);
create table bill (currency text check (in_view(currency)));
insert into account values ('EUR', '{EUR}');
insert into bill values ('EUR');
-- CHECK: select account::text, bill::text from account, bill
