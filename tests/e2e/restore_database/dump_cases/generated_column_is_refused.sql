-- A generated column needs a text search configuration that the target does not have.
create text search configuration pg_catalog.only_here (copy = english);
create table article (id int primary key, title text default 'untitled',
                      words tsvector not null generated always as (to_tsvector('only_here', title)) stored);
insert into article values (1, 'cats');
-- CHECK: select id, title from article
-- REFUSED: values of generated column public.article.words: text search configuration "only_here" does not exist
-- REPAIR: create text search configuration pg_catalog.only_here (copy = english)
-- WARNING: generated columns of public.article: not compared
