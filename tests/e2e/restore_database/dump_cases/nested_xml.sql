-- Each output of an XML value drops a leading newline, at any depth of a type.
create domain document as xml;
create type attachment as (name text, body xml);
create table message (file attachment, pages document[], files attachment[]);
insert into message select row('a', page)::attachment, array[page::document], array[row('a', page)::attachment]
  from cast(E'<?xml version="1.0"?>\n\n<a/>' as xml) as page;
-- CHECK: select count(*) from message
