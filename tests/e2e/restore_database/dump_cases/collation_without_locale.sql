-- A collation of the database whose locale the target does not have.
create collation regional (locale = 'C');
update pg_collation set collcollate = 'xx_XX', collctype = 'xx_XX' where collname = 'regional';
create table word (id serial primary key, spelling text collate regional);
insert into word (spelling) values ('one');
-- CHECK: table word
-- WARNING: collation "public"."regional" is not available
