-- pg_dump prints the names of available collations in quotes, too.
alter database billing set quote_all_identifiers = on;
create table word (spelling text collate ucs_basic);
create view sorted as select spelling collate ucs_basic from word;
-- CHECK: select attcollation::regcollation::text from pg_attribute where attname = 'spelling'
