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
INSERT INTO public.audit_salts VALUES ('countermand/restore', '\x1e2ab423c719051e6e7a4915090401401e4f067a0eee92478846534a918854b6');
INSERT INTO public.audit_salts VALUES ('run-5fb91842fef548929fb2a9979452a29f', '\x9ac21d3867aacdfe3db22312dcb915382a1fdc743ba6e8e9d3802f7f258871bf');
INSERT INTO public.audit_salts VALUES ('run-a1cf1d855915418d8bb95568c0901403', '\x3694b39545b1ba11ed7021546421a39e1046b68149fbcf4a960482b4cd2ba067');
INSERT INTO public.audit_salts VALUES ('run-3954f5e79f8d4e47a5ad246136ff7a37', '\x2f30c3567e33886a996dc7124f92a6ab5276c14d5e2a219536ab07e6da90f1b2');
INSERT INTO public.audit_salts VALUES ('run-7ca59ee4c4044f0d93ce2a20c02bcab0', '\x38d194bd7e09595127e84aa1526106a062019caae8a13ef83c67df06287e98ee');
INSERT INTO public.audit_salts VALUES ('run-16cf47e25d7b4633a1ef2d7dc57d32db', '\xab0dce7d09af61ef0f0f1ae61c4bbd53937ff0c0cf689cf6ef80a0d4c94eb958');
INSERT INTO public.audit_salts VALUES ('request/e23c85b1ecee1fd7d82273fe91bf92df-1', '\xd6961330b0bbb6ccbd52037309f94528d07b1af6412acbf22d6859c29d4e22d5');
INSERT INTO public.audit_salts VALUES ('run-c1343a5b057442fdb5cd0e38d9eea838', '\xb93602e127f2beab6cad4cfa122810b2c4a10d7c479e4d7150a1fa5a2319dc1b');
INSERT INTO public.audit_salts VALUES ('chat/t1', '\x494ea1368ad98a85fd5f7ad2df460573ddf2eea8dcd3d6853e4cee745fbbd77a');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-7831dfd09abd5176', '\xeb5b7ff539f3e150c6d12ad43657363ac01fcb05743ec1b66687549c4cde232f');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-e513b578260e8f31', '\x9730d25cbd0e5f26209e94f8c5f0512599d5b8d56c7cc6bb975592723dd7f9e2');
INSERT INTO public.audit_salts VALUES ('run-c54cdaf92ec44e62b18c5036a1b46703', '\xd2bf910adafe1f196f3c5e887776f6d2f7f5ec19fa78a00e409e8656c696155d');
INSERT INTO public.audit_salts VALUES ('run-abb37ea701a147d18544b20feebe7f17', '\xc300f88dd0494779f117938424e4d64e8793b1bbf0dd5f5062cb94103be49b43');
INSERT INTO public.audit_salts VALUES ('run-61558f6143fa43c291ad0033302e2e3e', '\x1fe7931619e8fbf80ad9b60b636634c949c9ba6a29939dd15b65d6e0f10b3d00');
INSERT INTO public.countermand_salts_version VALUES ('5');
ALTER TABLE ONLY public.audit_salts
    ADD CONSTRAINT audit_salts_pkey PRIMARY KEY (saga);
ALTER TABLE ONLY public.countermand_salts_version
    ADD CONSTRAINT countermand_salts_version_pkey PRIMARY KEY (version_num);
