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
SET default_tablespace = '';
SET default_table_access_method = heap;
CREATE TABLE public.audit_salts (
    saga character varying(256) NOT NULL,
    salt bytea NOT NULL
);
CREATE TABLE public.countermand_salts_version (
    version_num character varying(32) NOT NULL
);
INSERT INTO public.audit_salts VALUES ('countermand/restore', '\x183218c5ecb429c21eeff560f225c2f7ddadb74c8c401d2db8995201d6c2cfcc');
INSERT INTO public.audit_salts VALUES ('run-39f1a2e794b14f1eb70d47fbc8a09fd3', '\xa80218890627da20d7ba51615b880937dca6cccae56e9f3ca5f34ef979bbca66');
INSERT INTO public.audit_salts VALUES ('run-55cbf68aaf7c4bb299092e1a3ecbd114', '\x5b966c899f5f2b9f3e3ff9c3a9207757543ffa0a0291f5a4a428db4b72afe8b6');
INSERT INTO public.audit_salts VALUES ('run-977ff3f3f9244ca18a593d8f0c0fdab6', '\x2a459b854107878d60aa4878e29485583450e890f630df17dd6e5dfb8f0a42f0');
INSERT INTO public.audit_salts VALUES ('run-5c873a26e84048c5b10c4b536c641069', '\xe6f9685da53d6f7d3ab5fa769658c75efdde5cd726d23a48ce904f3246a43ccf');
INSERT INTO public.audit_salts VALUES ('run-6e5f64f8fe3a4567b22b6b6e2ddfd635', '\x030289dabd4c2b2e373b64d2b32fe8d1fd6cdbcba3d3fc1a77b8e6484653f8ce');
INSERT INTO public.audit_salts VALUES ('request/e23c85b1ecee1fd7d82273fe91bf92df-1', '\x954a957a4b4d8dc20a08afb5b2939e2d2d2eb0acec04ff2313ec69428c691e28');
INSERT INTO public.audit_salts VALUES ('run-1a4fb4125887498993d90a86fd4016bc', '\x7b9c679c7188a28f88f090ca329dfe05c9b2dc7d47024e99d1db73d6d64dab4a');
INSERT INTO public.audit_salts VALUES ('chat/t1', '\xb0dcd45d1e04151d098c22acff7a07044d1b1d36d31f1303750ed2c26a7163fa');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-7831dfd09abd5176', '\xcf761085ee3701b26df8cbfb06fb3bb130e72e3bc8c9fe16e20c63c16b9958cc');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-e513b578260e8f31', '\x07c675e59714073ca75808070bbd2511a9d6fc647bab414ff5ffa8fefa96392a');
INSERT INTO public.audit_salts VALUES ('run-ccb6b836f64243208f02b512cb1b83bc', '\xac37a9d60c652867068be78515912782fee27c827e700ca6c331d52c5e6ea9f0');
INSERT INTO public.audit_salts VALUES ('run-431bab5beda145e498913c49b20f5a8f', '\x81fd6cf54a37b4e6b04b4d7de7b9a9909f33d10d324c8bd87404453c1ff71057');
INSERT INTO public.audit_salts VALUES ('run-870e8bcfd68f4f1ca1aaa04f86085c93', '\xddf868dcba814a11a2e05c6c639cd63d29c07c01f402c6f3c071d0c2d8222c25');
INSERT INTO public.countermand_salts_version VALUES ('5');
ALTER TABLE ONLY public.audit_salts
    ADD CONSTRAINT audit_salts_pkey PRIMARY KEY (saga);
ALTER TABLE ONLY public.countermand_salts_version
    ADD CONSTRAINT countermand_salts_version_pkey PRIMARY KEY (version_num);
