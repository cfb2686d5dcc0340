-- A generated column and an index read the user's own row in a table of the extension.
create extension postgis;
insert into spatial_ref_sys (srid, proj4text) values (990001, '+proj=merc +datum=WGS84');
create table place (
    spot geometry(point, 4326),
    projected geometry generated always as (st_transform(spot, 990001)) stored
);
create index on place using gist (st_transform(spot, 3857));
insert into place select st_point(n, n, 4326) from generate_series(1, 50) n;
create materialized view area as select st_buffer(spot::geography, 100) from place;
-- CHECK: select st_asewkt(projected, 2) from place order by 1
-- CHECK: select count(*) from area
