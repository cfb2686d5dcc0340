-- A dump creates the default version of an extension.
create extension hstore version '1.4';
create table item as select 'a=>1'::hstore as tags;
-- CHECK: select tags::text from item
-- WARNING: extension hstore has version .*, had 1.4
