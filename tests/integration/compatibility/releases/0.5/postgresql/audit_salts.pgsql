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
INSERT INTO public.audit_salts VALUES ('run-9bd735d817f146999032847080b830aa', '\xb48d4b551dbead7a7c49fdfca91278b0ee1ad53b76b147745fe879a1835a059a');
INSERT INTO public.audit_salts VALUES ('run-fd8e51ed6d4c4fd1908fe66c8e71f5a2', '\x803c002a14747d2713103625dac34df677e3fe8b6d56b65260ae15cfe0cf550d');
INSERT INTO public.audit_salts VALUES ('run-00f9a46fd8ac4635b1daae669ee4a163', '\xc89bf0f200102139f4a128a8f54add0691ee668f81600fe5a203b5cb8999bbdb');
INSERT INTO public.audit_salts VALUES ('run-19933a99e4fc4c3c9226f14b1de66cd2', '\x36a3b3ecd59e9c5334c80373831a743d2671b65f09b7e40bf137103223af8dee');
INSERT INTO public.audit_salts VALUES ('run-d99f76277f4b42d2bca174cf7e99d362', '\x819ff002967da474e1c679d97bc9f66869583d8d0fcb8e49c8ce4fadd50059ff');
INSERT INTO public.audit_salts VALUES ('run-926f49c521cb43c4822c30d3cac5cdaf', '\xff5596853c04d0f56f760c2055ea63827e325598f64fecf87b3c96426554eadc');
INSERT INTO public.audit_salts VALUES ('request/e23c85b1ecee1fd7d82273fe91bf92df-1', '\x4bf9bd11e89eebb943883025c96d372a7253f3a03923a1ccd450620c4521f731');
INSERT INTO public.audit_salts VALUES ('run-683a8924d1eb48fb81ab6b6a3b966d92', '\xc89733ea52fa5071625a81c8c30bdf75d474e5e0253c8b64b0a375c7e58c373c');
INSERT INTO public.audit_salts VALUES ('run-a5a5c97dcc554ddea7f3ddde36ba60e4', '\xd15b8b23ab5debc4de815195c43f4654fd51998c79ef348bc55b42893e3a102b');
INSERT INTO public.audit_salts VALUES ('chat/t1', '\x3199a6e98fefa4178c5f6d2d78157ab199e1c21d49b2c4fbd0b77df08332a06b');
INSERT INTO public.audit_salts VALUES ('chat/t2', '\x6aba95187b2c9e9ab11a2deeece57da4e141ef7d5f16039fab3f2acda64b483c');
INSERT INTO public.audit_salts VALUES ('chat/t3', '\x88999336a906a6d75fbf0865db8356cf38ead5c181433b32bc733dd8ba68ef3a');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-7831dfd09abd5176', '\xd5a0445a6bcad0f716f3828b0ff595ddda8784974232255816cd305de70f2abf');
INSERT INTO public.audit_salts VALUES ('batch-a906da6a9c74282cfaca85446b5b2030/text-e513b578260e8f31', '\xb324e1181cc99674551a27b135fc4829454a8ffc60ecb12c27e3946b925761ca');
INSERT INTO public.audit_salts VALUES ('batch-487fc3e80dba57e515ed42f32e30e260/text-dbe708b07006fa84', '\x58f2f8c186d002f2f5bbd6be24501260b794d54f32e57a7e9efb04301bc8df65');
INSERT INTO public.audit_salts VALUES ('batch-487fc3e80dba57e515ed42f32e30e260/text-6ca3603b23d10470', '\xf4c9d7f66267615ee722796f7c82b0c23a4a2181d217b80f23913f942b988506');
INSERT INTO public.countermand_salts_version VALUES ('1');
ALTER TABLE ONLY public.audit_salts
    ADD CONSTRAINT audit_salts_pkey PRIMARY KEY (saga);
ALTER TABLE ONLY public.countermand_salts_version
    ADD CONSTRAINT countermand_salts_version_pkey PRIMARY KEY (version_num);
