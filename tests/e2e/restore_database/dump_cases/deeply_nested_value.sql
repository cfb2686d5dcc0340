-- The session that stored the value had a larger stack than the default of 2 MB.
set max_stack_depth = '7MB';
create table document (id int check (id > 0), body jsonb);
insert into document values (1, (repeat('[', 25000) || repeat(']', 25000))::jsonb);
alter table document owner to shop;
-- CHECK: select id, jsonb_array_length(body) from document
