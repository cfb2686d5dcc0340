-- A table that is partitioned by the hash of an enum column.
select count(lo_unlink(lo_create(0))) from generate_series(1, 1000);
create type tariff as enum ('free', 'small', 'team', 'firm', 'school', 'trial', 'ended');
create table account (id int not null, tariff tariff not null) partition by hash (tariff);
create table account_a partition of account for values with (modulus 4, remainder 0);
create table account_b partition of account for values with (modulus 4, remainder 1);
create table account_c partition of account for values with (modulus 4, remainder 2);
create table account_d partition of account for values with (modulus 4, remainder 3);
-- The labels have 1, 2, 4, 8, … rows, so any other distribution changes the row count of a partition.
insert into account
select row_number() over (), label
  from unnest(enum_range(null::tariff)) with ordinality as l (label, place),
       generate_series(1, (1 << (place::int - 1))) as g;
-- CHECK: select tariff::text, count(*) from account group by 1 order by 1
