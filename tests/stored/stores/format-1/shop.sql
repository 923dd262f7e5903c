SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;
CREATE FUNCTION public.rpcnet_commit_1(units bigint[], alone boolean[], names text[], keys bytea[], expected bigint[], versions bigint[], schemas bigint[], alarms_at bigint[], alarms_fired bigint[], encoded bytea[]) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
    DECLARE
        refused bigint[] := '{}';
        locked integer[] := '{}';
        i integer;
    BEGIN
        FOR i IN 1 .. cardinality(units) LOOP
            IF versions[i] IS NULL AND alone[i] THEN
                PERFORM WHERE expected[i] = coalesce(
                    (SELECT version FROM rpcnet_values WHERE name = names[i] AND key = keys[i]), 0
                );
            ELSIF expected[i] = 0 THEN
                INSERT INTO rpcnet_values VALUES (names[i], keys[i], 0, 0, NULL, NULL, NULL, 0, '')
                    ON CONFLICT DO NOTHING;
                locked := locked || i;
            ELSIF alone[i] AND versions[i] <> 0 THEN
                UPDATE rpcnet_values SET
    version = versions[i], schema = schemas[i], value = encoded[i],
    alarm_at = alarms_at[i], alarm_fired = alarms_fired[i],
    alarm_retry = CASE WHEN alarm_at = alarms_at[i] THEN alarm_retry END,
    alarm_attempts = CASE WHEN alarm_at = alarms_at[i] THEN alarm_attempts ELSE 0 END
    WHERE name = names[i] AND key = keys[i] AND version = expected[i];
            ELSE
                PERFORM FROM rpcnet_values WHERE name = names[i] AND key = keys[i] AND version = expected[i] FOR UPDATE;
                locked := locked || i;
            END IF;
            IF NOT FOUND THEN
                refused := refused || units[i];
            END IF;
        END LOOP;
        FOREACH i IN ARRAY locked LOOP
            IF units[i] = ANY (refused) OR versions[i] IS NULL THEN
                DELETE FROM rpcnet_values WHERE name = names[i] AND key = keys[i] AND version = 0;
            ELSIF versions[i] = 0 THEN
                DELETE FROM rpcnet_values WHERE name = names[i] AND key = keys[i];
            ELSE
                UPDATE rpcnet_values SET
    version = versions[i], schema = schemas[i], value = encoded[i],
    alarm_at = alarms_at[i], alarm_fired = alarms_fired[i],
    alarm_retry = CASE WHEN alarm_at = alarms_at[i] THEN alarm_retry END,
    alarm_attempts = CASE WHEN alarm_at = alarms_at[i] THEN alarm_attempts ELSE 0 END
    WHERE name = names[i] AND key = keys[i] AND version = expected[i];
            END IF;
        END LOOP;
        RETURN refused;
    END $$;
SET default_tablespace = '';
SET default_table_access_method = heap;
CREATE TABLE public.rpcnet_format (
    version integer NOT NULL
);
CREATE TABLE public.rpcnet_schemas (
    name text NOT NULL,
    number integer NOT NULL,
    description text NOT NULL,
    migration text NOT NULL
);
CREATE TABLE public.rpcnet_tokens (
    token bigint NOT NULL,
    written_at bigint NOT NULL
);
CREATE TABLE public.rpcnet_values (
    name text NOT NULL COLLATE pg_catalog."C",
    key bytea NOT NULL,
    version bigint NOT NULL,
    schema integer NOT NULL,
    alarm_at bigint,
    alarm_fired bigint,
    alarm_retry bigint,
    alarm_attempts integer NOT NULL,
    value bytea NOT NULL
)
WITH (fillfactor='80');
INSERT INTO public.rpcnet_format VALUES (1);
INSERT INTO public.rpcnet_schemas VALUES ('carts', 1, '{"name":"value","service":"carts","shape":"unary","idempotent":false,"parameters":[{"name":"key","type":{"type":"str"},"required":true}],"result":{"type":"class","name":"Cart"},"definitions":{"Cart":{"kind":"class","fields":[{"name":"lines","type":{"type":"list","items":[{"type":"class","name":"Line"}]},"required":false},{"name":"opened_at","type":{"type":"union","items":[{"type":"datetime"},{"type":"none"}]},"required":false}]},"Line":{"kind":"class","fields":[{"name":"item","type":{"type":"str"},"required":true},{"name":"price","type":{"type":"decimal"},"required":true}]}}}', '');
INSERT INTO public.rpcnet_schemas VALUES ('carts', 2, '{"name":"value","service":"carts","shape":"unary","idempotent":false,"parameters":[{"name":"key","type":{"type":"str"},"required":true}],"result":{"type":"class","name":"Cart"},"definitions":{"Cart":{"kind":"class","fields":[{"name":"lines","type":{"type":"list","items":[{"type":"class","name":"Line"}]},"required":false},{"name":"opened_at","type":{"type":"union","items":[{"type":"datetime"},{"type":"none"}]},"required":false},{"name":"coupon","type":{"type":"str"},"required":false}]},"Line":{"kind":"class","fields":[{"name":"item","type":{"type":"str"},"required":true},{"name":"price","type":{"type":"decimal"},"required":true}]}}}', '');
INSERT INTO public.rpcnet_schemas VALUES ('customers', 1, '{"name":"value","service":"customers","shape":"unary","idempotent":false,"parameters":[{"name":"key","type":{"type":"uuid"},"required":true}],"result":{"type":"class","name":"Customer"},"definitions":{"Customer":{"kind":"class","fields":[{"name":"name","type":{"type":"str"},"required":false,"may_be_absent":true},{"name":"born","type":{"type":"union","items":[{"type":"date"},{"type":"none"}]},"required":false,"may_be_absent":true},{"name":"seen_at","type":{"type":"union","items":[{"type":"datetime"},{"type":"none"}]},"required":false,"may_be_absent":true},{"name":"shelf","type":{"type":"enum","name":"Shelf"},"required":false,"may_be_absent":true},{"name":"tags","type":{"type":"set","items":[{"type":"str"}]},"required":false,"may_be_absent":true}]},"Shelf":{"kind":"enum","values":{"TOP":"top","BOTTOM":"bottom"}}}}', '');
INSERT INTO public.rpcnet_schemas VALUES ('invoices', 1, '{"name":"value","service":"invoices","shape":"unary","idempotent":false,"parameters":[{"name":"key","type":{"type":"int"},"required":true}],"result":{"type":"dict","items":[{"type":"str"},{"type":"float"}]}}', '');
INSERT INTO public.rpcnet_schemas VALUES ('scans', 1, '{"name":"value","service":"scans","shape":"unary","idempotent":false,"parameters":[{"name":"key","type":{"type":"bytes"},"required":true}],"result":{"type":"list","items":[{"type":"bytes"}]}}', '');
INSERT INTO public.rpcnet_schemas VALUES ('shelves', 1, '{"name":"value","service":"shelves","shape":"unary","idempotent":false,"parameters":[{"name":"key","type":{"type":"enum","name":"Shelf"},"required":true}],"result":{"type":"list","items":[{"type":"tuple","items":[{"type":"int"},{"type":"str","format":"timedelta"}]}]},"definitions":{"Shelf":{"kind":"enum","values":{"TOP":"top","BOTTOM":"bottom"}}}}', '');
INSERT INTO public.rpcnet_values VALUES ('carts', '\x6f6c64', 3340465972481656453, 1, 0, NULL, NULL, 0, '\xa2656c696e657381a2646974656d6374656165707269636564322e3530696f70656e65645f61747819323032352d30362d30315430303a30303a30302b30303a3030');
INSERT INTO public.rpcnet_values VALUES ('carts', '\x', 7530394363969669112, 2, 0, NULL, NULL, 0, '\xa3656c696e657380696f70656e65645f6174f666636f75706f6e646e6f6e65');
INSERT INTO public.rpcnet_values VALUES ('carts', '\x7a6fc3ab002773', 410955758375912023, 2, 0, NULL, NULL, 0, '\xa3656c696e657381a2646974656d6374656165707269636564322e3530696f70656e65645f61747820323032362d31302d32355430323a33303a30302e3030303030352b30313a303066636f75706f6e66737072696e678381826d4575726f70652f4265726c696e018206006d247270636e65742e7a6f6e6573');
INSERT INTO public.rpcnet_values VALUES ('customers', '\x30303030303030302d303030302d303030302d303030302d303030303030303030303031', 4419977802065898700, 1, 0, NULL, NULL, 0, '\xa5646e616d656064626f726ef6677365656e5f6174f6657368656c6663746f70647461677380');
INSERT INTO public.rpcnet_values VALUES ('customers', '\x38303030303030302d303030302d303030302d303030302d303030303030303030303030', 5367130247034514112, 1, 0, NULL, NULL, 0, '\xa5646e616d6563416e6e64626f726e6a313939302d30322d3033677365656e5f61747819323032362d30312d30325430333a30343a30302b30353a3330657368656c6666626f74746f6d647461677381636e6577');
INSERT INTO public.rpcnet_values VALUES ('invoices', '\x2d37', 2656568168476996665, 1, 0, NULL, NULL, 0, '\xa1636e6574fb3fb999999999999a');
INSERT INTO public.rpcnet_values VALUES ('invoices', '\x30', 4901697466420866077, 1, 0, NULL, NULL, 0, '\xa0');
INSERT INTO public.rpcnet_values VALUES ('invoices', '\x31313830353931363230373137343131333033343234', 3792745756031855371, 1, 0, NULL, NULL, 0, '\xa1636e6574fb7e37e43c8800759c');
INSERT INTO public.rpcnet_values VALUES ('scans', '\x30306666', 8332410747222830881, 1, 0, NULL, NULL, 0, '\x8240590100000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f202122232425262728292a2b2c2d2e2f303132333435363738393a3b3c3d3e3f404142434445464748494a4b4c4d4e4f505152535455565758595a5b5c5d5e5f606162636465666768696a6b6c6d6e6f707172737475767778797a7b7c7d7e7f808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9fa0a1a2a3a4a5a6a7a8a9aaabacadaeafb0b1b2b3b4b5b6b7b8b9babbbcbdbebfc0c1c2c3c4c5c6c7c8c9cacbcccdcecfd0d1d2d3d4d5d6d7d8d9dadbdcdddedfe0e1e2e3e4e5e6e7e8e9eaebecedeeeff0f1f2f3f4f5f6f7f8f9fafbfcfdfeff');
INSERT INTO public.rpcnet_values VALUES ('shelves', '\x626f74746f6d', 1426907051966694952, 1, 0, NULL, NULL, 0, '\x8182036d50324454302e30303030303153');
ALTER TABLE ONLY public.rpcnet_format
    ADD CONSTRAINT rpcnet_format_pkey PRIMARY KEY (version);
ALTER TABLE ONLY public.rpcnet_schemas
    ADD CONSTRAINT rpcnet_schemas_pkey PRIMARY KEY (name, number);
ALTER TABLE ONLY public.rpcnet_tokens
    ADD CONSTRAINT rpcnet_tokens_pkey PRIMARY KEY (token);
ALTER TABLE ONLY public.rpcnet_values
    ADD CONSTRAINT rpcnet_values_pkey PRIMARY KEY (name, key);
CREATE INDEX rpcnet_alarms ON public.rpcnet_values USING btree (name, alarm_at) WHERE ((alarm_retry IS NULL) AND (alarm_at IS NOT NULL));
CREATE INDEX rpcnet_retries ON public.rpcnet_values USING btree (name, alarm_retry) WHERE (alarm_retry IS NOT NULL);
