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
INSERT INTO public.audit_salts VALUES ('run-8991a4b8c70f440e9788f0e9a6acfa02', '\x37edc2514e465d650d0af1047be5c845f5c58f575391c0358df4b2b7a1bac04b');
INSERT INTO public.audit_salts VALUES ('run-36813a35f3654beba5d13e396ace1164', '\x067bfd1534f3f7f8ce2df388cc428ff64c0bd86deb78369ad69b73fbd8cfa713');
INSERT INTO public.audit_salts VALUES ('run-8421628062524ff9a0754138577d85a9', '\x9e05a74b0aa97af911f7627516e84e8ee0681b32795af8a8a107434174a43ab1');
INSERT INTO public.audit_salts VALUES ('run-dace862414d84e7d8cc50fd74c9569a9', '\x9ceacaf57d82613d7be739a0d14aa08f4985a258b7b659dc30c08d626ed7787f');
INSERT INTO public.audit_salts VALUES ('run-dee322af14024078bfc5ac6fda99b878', '\x6d9e47a4c98dffb4a333728a184a7e951040742c31cb21d5afc54717446bef63');
INSERT INTO public.audit_salts VALUES ('run-9cf7dfe8b1424ac3ab0e7fc5911790eb', '\x9decd98a485bf7724692d83e3694ca58d6e9db64cdfd33468f7c837f0ad9e822');
INSERT INTO public.audit_salts VALUES ('request/e23c85b1ecee1fd7d82273fe91bf92df-1', '\xdabd32b8ff07ee61107f0a5e9c4d228bff3ce04d736d4dbea22267ae4f08d365');
INSERT INTO public.audit_salts VALUES ('run-87d76a87a0354340839875ad43dab2ab', '\xf4d18a2e82374fcbaaa6850641862e8fa60dd9fae532864fddcadf70ffe5cefe');
INSERT INTO public.audit_salts VALUES ('run-9c60d1d0c60549b3977046a53da71b8f', '\x88f4b4ddf8b061962a9a8ec087a140f58fe14294497c56c7a3d5c05ee376dfbb');
INSERT INTO public.audit_salts VALUES ('chat/t1', '\xd9fafc3cec8f0ead9cad7c5cd2167ec84499c5a0727a466a76128fccbeb5862d');
INSERT INTO public.audit_salts VALUES ('chat/t2', '\x5f40656f3865f3872ebcc86b899f157144e784c814dac6dd7155e383aedd3cfe');
INSERT INTO public.audit_salts VALUES ('chat/t3', '\xd9aea21110d862a888a6299e5208831a7309e1205e3c65c1cf6525680dd7daf0');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-7831dfd09abd5176', '\x0d9717bf98a5477d882b2c253a6c396bd6f2c9e70197d57bfc2d8082645174dc');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-e513b578260e8f31', '\x8052a1de8cff4b789499f59657b84efdb05a6439099ba6c4d68a6b34fb17bb1d');
INSERT INTO public.audit_salts VALUES ('batch-487fc3e80dba57e515ed42f32e30e260/text-dbe708b07006fa84', '\xc503d88b6a023081d21f999890ac6e2ed7ca7c48a2b38ca9fb08120a49114b0e');
INSERT INTO public.audit_salts VALUES ('batch-487fc3e80dba57e515ed42f32e30e260/text-6ca3603b23d10470', '\xd19b77ea4178c6e5b630217816f80bd5dc0569dd831403b337230841d6db1588');
INSERT INTO public.countermand_salts_version VALUES ('1');
ALTER TABLE ONLY public.audit_salts
    ADD CONSTRAINT audit_salts_pkey PRIMARY KEY (saga);
ALTER TABLE ONLY public.countermand_salts_version
    ADD CONSTRAINT countermand_salts_version_pkey PRIMARY KEY (version_num);
