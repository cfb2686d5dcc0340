-- Only built-in functions compute the column, but their configuration was altered after the row was stored.
create extension unaccent;
create text search configuration site (copy = simple);
create table post (body text, words tsvector generated always as (to_tsvector('public.site', body)) stored);
insert into post values ('café');
alter text search configuration site alter mapping for word with unaccent, simple;
-- WARNING: generated columns of public.post: computed again, with other contents
