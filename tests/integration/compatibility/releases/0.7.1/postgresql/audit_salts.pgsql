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
INSERT INTO public.audit_salts VALUES ('countermand/restore', '\xedc12f5202c143387330597e1369f9c6d0c9c9a322fc6650e33dd03f32b0c596');
INSERT INTO public.audit_salts VALUES ('run-dd5ed006ee734ac28e25793f70e0886b', '\x18b10408d3b977fdb3ca46daf466cf5d65e572c0d6007c124a25f29f66092b92');
INSERT INTO public.audit_salts VALUES ('run-6a3de3ce51314746a4db86db33690578', '\x7322bd3fb83f5127ff95de17644108e9fcaa34073aa60c64f45f4a6a04d03b28');
INSERT INTO public.audit_salts VALUES ('run-22003d86e8f34bb08331c05763f4631e', '\x8b05eb5d03fa17fe206b3df9f7934c77fcdbf4862450dc3ef7da91310521b22b');
INSERT INTO public.audit_salts VALUES ('run-b361708ceb774146906ff4e7ee9a2412', '\x04057de5c4e36de6bdcf23b814add6f0c8732a4fe7ff5d958158e711c7bd6f55');
INSERT INTO public.audit_salts VALUES ('run-07afec11d08a4eb6b85d03499d7aee18', '\x43ee04d10bf569133f1f9bf1f159c2e1c8452f50d74ad8d28978fcf6631f402b');
INSERT INTO public.audit_salts VALUES ('run-dad6018664e44c5489a50b840b9d1f14', '\xf034dfd419f92521a713517e98f12f5f880ebbcb8e82a6b0e6611b919842a511');
INSERT INTO public.audit_salts VALUES ('run-bfd3f232ef404d22a6fcd677ed098bd4', '\x43b1d7eecec14e2c7df8c70f25ef3b385fa2df78b0ea4426263c71ef4f6897bc');
INSERT INTO public.audit_salts VALUES ('request/e23c85b1ecee1fd7d82273fe91bf92df-1', '\x0e07f7bfafac669905b0ba1179f7e4522a2f4cbf46f0f78854a10b842cb3104c');
INSERT INTO public.audit_salts VALUES ('run-442b3392c05c4c16a3fe164af8388117', '\x4436613010b9836582f19c8104953c6eeafd4f892a70a8cdc31b5bf8449db0fb');
INSERT INTO public.audit_salts VALUES ('chat/t1', '\x4c383d14a982a6b5ef468c1ecbe389d3726c48fd73b25a6710020bf03c7f9d46');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-6d097e915d2b0ab5', '\xd79e0e28214ee7f47aaffd209930f38f1839fc867b3478b94ad506d3f7f70039');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-c0f731f2941ab002', '\xf6bcf7ed0b954227ca312196f5937af4428bf6fee8f2c031c102c4aa1252a8f2');
INSERT INTO public.audit_salts VALUES ('run-d979c8054dd44ea38bb2e6a75c29c992', '\xef6a073f7ffe14191aa23f907aff27042dc74dba40dec7df34d9fb08e7587c50');
INSERT INTO public.audit_salts VALUES ('run-6df51029b6cc4d1f9572181157555341', '\xa34884b8135c12394b3a21f5a725a00105d3f0e48b041e47e86785030efa1053');
INSERT INTO public.audit_salts VALUES ('run-067012371cdd4ca6803451e1e6c92eaa', '\xb7aea4d21b039bfc1aeddb98b8e4ba5e2722423f93d662ca38055d2a1dbe9a4d');
INSERT INTO public.countermand_salts_version VALUES ('5');
ALTER TABLE ONLY public.audit_salts
    ADD CONSTRAINT audit_salts_pkey PRIMARY KEY (saga);
ALTER TABLE ONLY public.countermand_salts_version
    ADD CONSTRAINT countermand_salts_version_pkey PRIMARY KEY (version_num);
