-- A regclass value names an index, which pg_dump creates after all rows.
create table watched (id int primary key, relation regclass);
insert into watched values (1, 'watched_pkey'), (2, 'watched');
create table reading (watched int references watched);
insert into reading values (1);
-- CHECK: select relation::text from watched order by id
