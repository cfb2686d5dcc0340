-- Virtual columns, temporal keys, and constraints that the rows do not satisfy. The owner is no superuser.
create extension btree_gist;
grant create on schema public to shop;
alter default privileges grant select on large objects to shop;
set role shop;
create table room (id int, open daterange, primary key (id, open without overlaps));
create table stay (
    id uuid constraint has_id not null no inherit default uuidv7(),
    room int,
    days daterange,
    guest text collate pg_unicode_fast,
    nights int generated always as (upper(days) - lower(days)) virtual not null,
    foreign key (room, period days) references room (id, period open),
    check (room < 0) not enforced
);
insert into room values (1, '[2026-01-01,2027-01-01)');
insert into stay (room, days) values (1, '[2026-03-01,2026-03-04)');
alter table stay add constraint has_guest not null guest not valid;
create table bill (id int primary key, corrects int references bill not enforced);
insert into bill values (1, 99);
-- CHECK: select * from stay, bill
-- CHECK: select defaclobjtype, defaclacl from pg_default_acl
-- FROM-VERSION: 18
