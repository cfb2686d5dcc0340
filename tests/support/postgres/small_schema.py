"""The schema of the database that most tests back up."""

from __future__ import annotations

SMALL_SCHEMA = """
create table customer (id serial primary key, name text not null);
insert into customer (name) select 'customer ' || g from generate_series(1, 500) g;
create table purchase (id bigserial primary key, customer int references customer, amount numeric(10, 2));
insert into purchase (customer, amount) select 1 + g % 500, g from generate_series(1, 2000) g;
create view spent as select customer, sum(amount) as total from purchase group by customer;
"""
