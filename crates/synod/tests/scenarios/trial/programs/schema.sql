CREATE ROLE app LOGIN PASSWORD 'tr0ub4dor';
GRANT ALL ON SCHEMA public TO app;
SET ROLE app;

CREATE TABLE products (id int PRIMARY KEY, category int, brand int, name text, price int);
INSERT INTO products SELECT n, n % 200 + 1, n % 37, 'Item ' || md5(n::text), n * 7919 % 9973 FROM generate_series(1, 60000) n;
CREATE INDEX products_category ON products (category);

CREATE TABLE orders (id int PRIMARY KEY, customer int, product int, status text, total int);
INSERT INTO orders SELECT n, n % 30000 + 1, n * 31 % 60000 + 1, 'new', n % 997 FROM generate_series(1, 300000) n;
CREATE INDEX orders_customer ON orders (customer);
CREATE INDEX orders_product ON orders (product);

RESET ROLE;
VACUUM (FREEZE, ANALYZE);
