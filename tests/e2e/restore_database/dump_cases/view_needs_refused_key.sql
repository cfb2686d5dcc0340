-- A view groups by a primary key whose rows are no longer unique. pg_dump creates a placeholder for such a view.
create table tag (id int primary key, label text);
create view labels as select id, label from tag group by id;
update pg_index set indisunique = false where indexrelid = 'tag_pkey'::regclass;
insert into tag values (1, 'a'), (1, 'b');
update pg_index set indisunique = true where indexrelid = 'tag_pkey'::regclass;
-- CHECK: select count(*) from tag
-- REFUSED: constraint public.tag tag_pkey: could not create unique index
-- REFUSED: view public.labels: .*returns one row of nulls
-- REPAIR: delete from tag where label = 'b'
