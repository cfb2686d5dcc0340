-- The application sets the search path in each session, so the backup cannot record it.
create schema extensions;
create extension citext schema extensions;
create extension earthdistance schema extensions cascade;
set search_path = public, extensions;
create table account as select 'Ann'::citext as email;
create table invitation as select 'ann'::citext as email;
create view accepted as select email from account join invitation using (email);
create table place as select 1.0::float8 as lat;
create index nearby on place using gist (ll_to_earth(lat, lat));
-- CHECK: select count(*) from accepted
