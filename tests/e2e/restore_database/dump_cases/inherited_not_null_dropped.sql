-- Child tables that dropped an inherited NOT NULL, with and without nulls. pg_dump does not write that.
-- UP-TO-VERSION: 17
create table event (id int not null, "Who" text not null);
create table anonymous () inherits (event);
create table unused () inherits (event);
create table visit () inherits (anonymous);
alter table anonymous alter "Who" drop not null;
alter table unused alter id drop not null;
insert into anonymous values (1, null);
insert into visit values (2, null);
-- CHECK: select tableoid::regclass::text, * from event order by id
-- CHECK: select attrelid::regclass::text, attname from pg_attribute where attrelid > 16383 and attnotnull and attname in ('id', 'Who') order by 1, 2
