-- Since version 17, CREATE INDEX ignores the session's search path. INSERT, which has filled this index, does not.
grant create on schema public to shop;
set role shop;
create function fold(words text) returns text language sql immutable as 'select lower(words)';
create function slug(words text) returns text language plpgsql immutable as 'begin return fold(words); end';
create table page (title text);
create unique index by_slug on page (slug(title));
insert into page values ('One'), ('Two');
-- CHECK: select proname, proconfig from pg_proc where pronamespace = 'public'::regnamespace order by 1
-- WARNING: public.page has no statistics
-- FROM-VERSION: 17
