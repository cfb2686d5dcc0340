-- An index on a function that calls another function without its schema name.
create function fold(words text) returns text language sql immutable as $$ select lower(words) $$;
create function slug(words text) returns text language plpgsql immutable as
  $$ begin return replace(fold(words), ' ', '-'); end $$;
create table page (id int primary key, title text not null);
insert into page select g, 'Page Number ' || g from generate_series(1, 500) g;
create index by_slug on page (slug(title));
-- CHECK: select count(*) from page
-- UP-TO-VERSION: 16
