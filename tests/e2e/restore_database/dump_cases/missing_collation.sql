-- A collation of the source's operating system that the target does not have.
create collation pg_catalog."xx_XX" from "C";
create table word (spelling text collate "xx_XX" primary key);
insert into word values ('b'), ('A');
create view sorted as select lower(spelling) collate "xx_XX" from word;
-- CHECK: select count(*) from sorted
-- WARNING: collation "xx_XX" is not available
