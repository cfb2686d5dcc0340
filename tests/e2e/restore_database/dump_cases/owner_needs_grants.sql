-- Expressions run with their owner's privileges, and a dump has its grants at the end.
create schema util;
create function util.fold(text) returns text immutable language sql as 'select lower($1)';
create table util.suffix as select '!' as mark;
grant usage on schema util to shop;
grant select on util.suffix to shop;
create function slug(text) returns text immutable security definer language sql as 'select util.fold($1)';
alter function slug owner to shop;
create function marked(text) returns text immutable language sql as 'select $1 || mark from util.suffix';
create table post as select 'A' as title;
alter table post owner to shop;
create unique index by_schema on post (slug(title));
create unique index by_table on post (marked(title));
comment on index by_table is 'needs a grant on a table';
-- CHECK: select *, obj_description('by_table'::regclass) from post
