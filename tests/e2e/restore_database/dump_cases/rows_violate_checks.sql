-- A function changed after rows were stored. They now violate a domain, an inherited check and a unique index.
create function size(value int) returns int immutable language plpgsql as 'begin return value; end';
create domain positive as int constraint is_positive check (size(value) > 0);
create table "Maße; ""x" (value positive primary key);
create table reading (value int constraint "in range" check (size(value) > 0), check (value < 9)) partition by list (value);
comment on constraint "in range" on reading is 'kept';
create table reading_one partition of reading for values in (1);
create table reading_other partition of reading default;
create table code (value int primary key);
create unique index by_size on code (size(value));
insert into "Maße; ""x" values (1), (2);
insert into reading values (1), (2);
insert into code values (1), (2);
create or replace function size(value int) returns int immutable language plpgsql as 'begin return 0; end';
-- CHECK: select count(*) from "Maße; ""x", reading, code
-- REFUSED: check constraint "in range" of TABLE public.reading: .*NOT VALID
-- REFUSED: check constraint is_positive of DOMAIN public.positive: .*NOT VALID
-- REFUSED: index public.by_size: could not create unique index
-- REPAIR: create or replace function size(value int) returns int immutable language plpgsql as 'begin return value; end'
