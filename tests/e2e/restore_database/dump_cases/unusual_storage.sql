-- Partitions with their own column order, dropped columns, and rows of every length that the dump's framing has.
select count(lo_unlink(lo_create(0))) from generate_series(1, 77);
create type color as enum ('red', 'green', 'blue', 'black');
create table paint (colors color[], obsolete int, amount int) partition by hash (colors);
alter table paint drop obsolete;
create table paint_a (amount int, colors color[]);
alter table paint attach partition paint_a for values with (modulus 2, remainder 0);
create table paint_b partition of paint for values with (modulus 2, remainder 1);
insert into paint select array[a, b], g from unnest(enum_range(null::color)) a, unnest(enum_range(null::color)) b,
  generate_series(1, 20) g;
create index on paint (amount);
create table line (id serial primary key, content text);
insert into line (content) select repeat('x', g) from generate_series(0, 2900) g;
insert into line (content) values ('\.'), (E'\n\\.\n'), (repeat('y', 655360));
create table bare ();
insert into bare select from generate_series(1, 200);
create unlogged table cache (id int generated always as identity);
insert into cache default values;
-- CHECK: select count(*), sum(amount) from paint
-- CHECK: select count(*), sum(length(content)) from line
