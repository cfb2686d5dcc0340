-- The session that built the IVFFlat index had more than the default of 64 MB, as pgvector's error asks.
create extension vector;
create table chunk (id int primary key, embedding vector(2000));
create table face (embedding vector(3));
set maintenance_work_mem = '1GB';
create index by_list on chunk using ivfflat (embedding) with (lists = 200);
create index by_graph on face using hnsw (embedding vector_l2_ops);
insert into chunk select n, array_fill(n, array[2000]) from generate_series(1, 3) n;
insert into face select array[n, 1, 2] from generate_series(1, 100) n;
-- CHECK: select embedding::text from face order by embedding <-> '[7.2,1,2]' limit 3
