-- Definitions that dumps of older versions do not have.
grant create on schema public to shop;
set role shop;
create domain code as text constraint code_is_known not null check (value <> '');
create table booking (
    id int generated always as identity,
    name code collate pg_c_utf8,
    body jsonb,
    exclude (id with =)
) partition by range (id) using heap;
create table booking_rest partition of booking default partition by hash (id);
create table booking_leaf partition of booking_rest for values with (modulus 1, remainder 0);
insert into booking (name, body) values ('Ä', '[{"seat": 1}, {"seat": 2}]');
create view seat as select seat from booking, json_table(body, '$[*]' columns (seat int path '$.seat'));
grant maintain on booking to public;
-- CHECK: select lower(name), seat from booking, seat
-- CHECK: select relacl from pg_class where relname = 'booking'
-- FROM-VERSION: 17
