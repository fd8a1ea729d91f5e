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
INSERT INTO public.audit_salts VALUES ('countermand/restore', '\x47d75d6b2b47e935736f6d52e93e768be0e1aad69c150f7b678c913d49b67bc7');
INSERT INTO public.audit_salts VALUES ('run-ed0669993d85404fbb66686a539d2f05', '\xa82c661d61f5f8fd4eb064703e440593d3d11b4f2f3ac910c4863e578e069eff');
INSERT INTO public.audit_salts VALUES ('run-6f5b13ef0b18414eacdc7dd5fcd4bc23', '\x8c23e7d2a9f70b838c185749bceb9bab5a0df88d26498c5b791a08b1ca76cbb6');
INSERT INTO public.audit_salts VALUES ('run-c1766d2bae824228b5776ecc1be0310d', '\x9a38fd5f3e29e45e987e910feb2684ea21c366c0b22d4947be8568da44640562');
INSERT INTO public.audit_salts VALUES ('run-ee894adbd6ff4822a3f57e5ff5bca95a', '\x941826c33f0ced07da3e171d8fb9c11c14ed3b62a3689211bc118d3ff64f0537');
INSERT INTO public.audit_salts VALUES ('run-0b911e33aa204d7f80aed6e4b8ee9bb6', '\xcb116dc2a783563704e7de0d0279d81807257601b371adb4139b992aedde9d3b');
INSERT INTO public.audit_salts VALUES ('run-8849b22379c64bcdb4c8436ce4dc9335', '\xcfe27ebb1ba03e5f11cbf11134fbcb9ef65817d30198ab3ce043a2770048dce7');
INSERT INTO public.audit_salts VALUES ('run-0e38d1123ea34dfd9b96939541f95733', '\x0decb3accc3c01cd8bf1018d28988543c561980b6061cfac5e2d030c7a959c7b');
INSERT INTO public.audit_salts VALUES ('request/e23c85b1ecee1fd7d82273fe91bf92df-1', '\xd69b552feb2ed138cd2a11ec898af40975dd131ff0f42fef1bfa828f08836078');
INSERT INTO public.audit_salts VALUES ('run-66a8766b835c42efac44d427caac8a62', '\xfe46cacf129a319dd4cabb7a93d884bfa01b3cb1ce0295d8e07088ad3b1d6385');
INSERT INTO public.audit_salts VALUES ('chat/t1', '\xe68021aaf8d5f0ebb9efed936597d8fa0dbd1bc2bdda59ea9fe318fcfa9e543d');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-078bd3312f0680b3', '\x5badb95a19749a83a0c7bfda3f5eb92d970cdafcc6b0487d3ec11462dd2aefa4');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-1f95de8701a3d633', '\xe383416fde6df39fff5b32149e2c3c3342e4d732e880c2dfae93bf2ab896a749');
INSERT INTO public.audit_salts VALUES ('run-49fd8a67fcdb4ccba1a783fd1507a233', '\x704d5eca5f09208b0e34e76329355c0fe7506c02600dc9796139e1cc16bb3dbc');
INSERT INTO public.audit_salts VALUES ('run-4121201978c442a8a00ccb0e9edd302a', '\x73e93b3542239b44c9483c9355275af9fc78c4eb7e91800553d4085d0705e879');
INSERT INTO public.audit_salts VALUES ('run-f61f166fd22247c88411ee95cf654f25', '\x181c81eab18af09723fa7998b9b9a90efae0951be6158362b3627cf42ea67b9e');
INSERT INTO public.countermand_salts_version VALUES ('5');
ALTER TABLE ONLY public.audit_salts
    ADD CONSTRAINT audit_salts_pkey PRIMARY KEY (saga);
ALTER TABLE ONLY public.countermand_salts_version
    ADD CONSTRAINT countermand_salts_version_pkey PRIMARY KEY (version_num);
