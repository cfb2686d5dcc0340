-- Rows that violate a foreign key, as an import with disabled triggers leaves them.
create table customer (id int primary key);
create table invoice (id int primary key, customer int not null references customer);
insert into customer select generate_series(1, 100);
insert into invoice select g, 1 + g % 100 from generate_series(1, 1000) g;
set session_replication_role = replica;
delete from customer where id = 7;
set session_replication_role = default;
-- CHECK: select count(*) from invoice
-- REFUSED: foreign key public.invoice invoice_customer_fkey: .*violates.*NOT VALID
-- REPAIR: insert into customer values (7)
