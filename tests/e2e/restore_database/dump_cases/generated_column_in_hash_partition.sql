-- Rows with a generated column move to other partitions.
select count(lo_unlink(lo_create(0))) from generate_series(1, 333);
create type tariff as enum ('free', 'small', 'team', 'firm', 'school', 'trial', 'ended');
create function gross(net int) returns int immutable language sql as 'select net * 2';
create table account (net int, tariff tariff, gross int generated always as (gross(net)) stored) partition by hash (tariff);
create table account_a partition of account for values with (modulus 3, remainder 0);
create table account_b partition of account for values with (modulus 3, remainder 1);
create table account_c partition of account for values with (modulus 3, remainder 2);
insert into account select place, label from unnest(enum_range(null::tariff)) with ordinality as l (label, place);
-- CHECK: select net, tariff::text, gross from account order by 1
