from countermand.tools.providers.mail.smtp import MailAccount as MailAccount
from countermand.tools.providers.mail.smtp import SentMail as SentMail
from countermand.tools.providers.mail.smtp import send as send
from countermand.tools.providers.mail.smtp import use_account as use_account
from countermand.tools.providers.mail.tools import TOOLS as TOOLS
from countermand.tools.providers.mail.tools import send_mail as send_mail
