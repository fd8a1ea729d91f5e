from countermand.tools.providers.mail.tools import TOOLS as TOOLS
from countermand.tools.providers.mail.tools import MailAccount as MailAccount
from countermand.tools.providers.mail.tools import SentMail as SentMail
from countermand.tools.providers.mail.tools import account_toolset as account_toolset
from countermand.tools.providers.mail.tools import send as send
from countermand.tools.providers.mail.tools import send_mail as send_mail
