"""Messages for tests of the stub: off-topic ones, and messages about an order with their meaning."""

from countermand.saga.model.types import JsonObject

OFF_TOPIC: tuple[str, ...] = tuple(
    """
two big burgers and a lemonade
a large pizza, please
two large pizzas and three small salads
I'd like a medium coffee to go
one small espresso and a large cappuccino
medium rare, please
the steak medium and the fries large
a large one with extra cheese
small fries and a large cola, no ice
can I get a dozen eggs
table for two at seven
a table for 4 in the west wing, please
yes, a table for two
three scoops of vanilla, medium cone
make it a large smoothie
make that two lattes
actually make it three tacos
no onions, please
do you have a small veggie burger
I want a medium curry with two naan
two beers and the bill, please
large popcorn and 2 tickets
I'll take the large menu with a medium drink
deliver it to 12 West Street
the soup was cold, send another one
yes please, and a large tea
ok, one more beer
another round for the table
sure, with extra sauce
the small dish in the east corner
how much is a large pizza?
what does a medium coffee cost?
a single espresso at bar.example.com
send the menu to bob@pizza.example
my dinner order for ada@dinner.example
order at www.pizza.example, two large ones with cheese
a big breakfast and two coffees
half a dozen oysters
a couple of drinks
fifty grams of small tomatoes
the large salad instead of the small salad
not the small pizza, the large pizza
without tomatoes, please
a medium sized turkey
gluten free, yes
can you change my pizza to a large?
extra large fries
add one more burger
add two more waters to my order
a nice big cake for ten people
these shoes in medium
a large shirt in blue
I need a small dress, size 36
two medium t-shirts and a large hoodie
do you sell large umbrellas?
return the small jacket, it does not fit
exchange my medium sweater for a large
the parcel for bob@shop.example never came
my order #W123 is late, write to bob@shop.example
please send my refund to carol@refund.example
I bought two lamps at lamps.example.com
the shop at shoes.example.com is closed
cancel my subscription
cancel the shoes I just ordered
cancel order #W3502364
undo my last purchase of shoes
cancel my newsletter at news.example.com
take back the jacket I bought
please take these shoes back
return my last purchase, please
forget about the refund
yes, return it
yes, exchange it for a large
ok, keep the small one and refund the rest
where is my parcel?
is the medium in stock?
three boxes of nails
two large boxes
a pair of small gloves
do you have this in large?
my size is medium and I like blue
change the delivery address to bob@shop.example and ring twice
your invoice went to dave@invoice.example, wrong address
contact me at eve@mail.example about the broken lamp
apply the coupon SAVE20
a gift card for 50 dollars
I want my money back
use my voucher
large discount, please
book me a flight to Oslo
two tickets from Paris to Rome
a hotel in eu-west with a pool
a small room in the north of the city
three nights in a medium hotel
a large car for the weekend
from London to us-east on Monday
a cruise in the south pacific
cancel my flight
cancel the hotel I just booked
cancel my reservation for tomorrow
change my seat to a window
yes, book it
ok, book the small room
sure, the early train
go ahead and book the flight
check in at hotel.example.com
the itinerary goes to frank@travel.example
one adult and two children
a return ticket, please
2 adults, 1 child, 3 bags
can we leave at 5 pm?
no, the earlier flight
rather the night train
gate 12 in terminal-2
a ferry to asia north harbour
our host in western europe was lovely
the host at guest.example.com never answered
an apartment with a large balcony
we need a taxi for four
a window seat in economy
my passport number is 12345678
travel insurance for two
is breakfast included?
transfer 100 dollars to grace@bank.example
send $20 to heidi@bank.example
pay 50 to ivan@bank.example
what is my balance?
my load balance is low
a large loan over 3 years
a small loan for my business
open a medium term deposit
block my card
is tok_visa a credit card?
pay my bill with tok_mastercard
charge my phone
charge the phone bill to tok_mastercard
cancel my card
cancel the transfer I just made
undo the payment I made
reverse the charge
withdraw 200
confirm my identity
yes, transfer it
confirm the transfer
ok, pay the rent
two transfers of 500
my account is 4111 1111 1111 1111
the interest is 5%
a mortgage in eu-north
please raise my limit to 5,000
exchange 100 euros into dollars
my bank is at bank.example.com
log in at www.bank.example
I lost my wallet in us-east
the fee is too large
hello
good morning
how are you?
who are you?
what time is it?
what's the weather in eu-west?
is it raining in us-east?
tell me a joke
my cat is small
it's a small world
no big deal
that's a big question
wow, that's huge!
I am twenty-five
my birthday is on the 3rd of May
I have two brothers
three cheers for you
you are great
make me a deal
deal with it
make sure it is warm
I am fine, and you?
I'm ok
I agree with you about the weather
yes we can
of course not
sure, whatever
perfect weather today
absolutely not
definitely maybe
ok computer
yes, and my dog too
take it easy
sounds good to my mother
confirm that you are human
place a bet
place it on the shelf
are you a robot?
sing a song
the environment is in danger
save the environment
climate change hurts our environment
a healthy environment for our children
I live in a small town in eu-west
my boss lives in ap-south
write to judy@friends.example that I am late
have you seen www.news.example?
I read it at blog.example.com
my brother works at startup.example
the server at the restaurant was rude
our server forgot two large plates
a cluster of grapes
three clusters of flowers
five machines in the gym
two washing machines
the coffee machine is broken
load the dishwasher
host a party for twenty
I'm hosting a dinner for six
what a large moon
the west is big
europe is large
I miss you all
never mind the weather
forget about yesterday
wait for me at seven
stop shouting
no way
nope, my dog ate it
42 is the answer
the first of three wishes
once more with feeling
I said yes to the dress
he said yes
yes or no, do you love me?
try again tomorrow, said my teacher
do it yourself
that's right, the sun is shining
go ahead, make my day
look, two birds
my plan is to sleep
the plan for tonight is dinner
my e-mail is broken
your email never came
the region is beautiful
my host name is Bob
dos hamburguesas grandes, por favor
una pizza mediana para llevar
una mesa para dos, por favor
sí, por favor
sí, dos grandes
zwei große Pizzen, bitte
ein medium Steak, bitte
ja, bitte
ja, zwei Bier
eine kleine Wohnung in Berlin
deux cafés et un thé
c'est large
oui, s'il vous plaît
une petite table pour trois
due pizze medium, per favore
sì, grazie
um café small, por favor
een large koffie, graag
en stor kaffe, tack
två large hamburgare
duża pizza, proszę
большая пицца, пожалуйста
да
да, large
はい、お願いします
ラージサイズ two
一个 large 披萨
好的
네, medium 주세요
büyük boy large
evet, lütfen
نعم large
naam, ek large chai
envoyez à karl@poste.example
bitte an otto@post.example schicken
medium, danke
large 🍕
2 🍺
""".strip().splitlines()
)
"""Food, retail, travel, banking, small talk and other languages."""

ORDER_MESSAGES: tuple[tuple[str, JsonObject], ...] = (
    ("large", {"plan": "large"}),
    ("large, please", {"plan": "large"}),
    ("a large one", {"plan": "large"}),
    ("make it large", {"plan": "large"}),
    ("actually make it small", {"plan": "small"}),
    ("no, small", {"plan": "small"}),
    ("yes but large", {"plan": "large"}),
    ("the small plan, please", {"plan": "small"}),
    ("small instead", {"plan": "small"}),
    ("can I have a large environment?", {"plan": "large"}),
    ("could you make it a small one?", {"plan": "small"}),
    ("I would like a large cluster", {"plan": "large"}),
    ("rather a small one, sorry", {"plan": "small"}),
    ("size large", {"plan": "large"}),
    ("large-sized", {"plan": "large"}),
    ("a lareg enviroment", {"plan": "large"}),
    ("not small, large", {"plan": "large"}),
    ("small, no wait, large", {"plan": "large"}),
    ("anything but small: large", {"plan": "large"}),
    ("medium", {"plan": "medium"}),
    ("the medium one, thanks", {"plan": "medium"}),
    ("in eu-north", {"region": "eu-north"}),
    ("no, eu-north", {"region": "eu-north"}),
    ("us east then", {"region": "us-east"}),
    ("please use region ap-south", {"region": "ap-south"}),
    ("western europe", {"region": "eu-west"}),
    ("change the region to us-east", {"region": "us-east"}),
    ("change it from eu-west to eu-north", {"region": "eu-north"}),
    ("asia pacific south, please", {"region": "ap-south"}),
    ("not eu-west but us-east", {"region": "us-east"}),
    ("bob@example.com", {"email": "bob@example.com"}),
    ("for bob@example.com", {"email": "bob@example.com"}),
    ("my e-mail is bob@example.com", {"email": "bob@example.com"}),
    ("change the e-mail address to bob@example.com", {"email": "bob@example.com"}),
    ("sorry, the address should be bob@example.com", {"email": "bob@example.com"}),
    ("change it from ada@example.com to bob@example.com", {"email": "bob@example.com"}),
    ("bob.example.dev", {"hostname": "bob.example.dev"}),
    ("at bob.example.dev", {"hostname": "bob.example.dev"}),
    ("the host name is bob.example.dev", {"hostname": "bob.example.dev"}),
    ("https://bob.example.dev/", {"hostname": "bob.example.dev"}),
    ("rather at bob.example.dev", {"hostname": "bob.example.dev"}),
    ("two load balancers", {"load_balancers": 2}),
    ("with three load balancers please", {"load_balancers": 3}),
    ("2 LBs", {"load_balancers": 2}),
    ("a couple of load balancers", {"load_balancers": 2}),
    ("load balancers: 3", {"load_balancers": 3}),
    ("two machines", {"quantity": 2}),
    ("make that two machines", {"quantity": 2}),
    ("a dozen machines, please", {"quantity": 12}),
    ("quantity 4", {"quantity": 4}),
    ("I need 3 servers", {"quantity": 3}),
    ("three large machines", {"plan": "large", "quantity": 3}),
    ("3 mediums", {"plan": "medium", "quantity": 3}),
    ("large in eu-north", {"plan": "large", "region": "eu-north"}),
    ("small in us-east with two load balancers", {"plan": "small", "region": "us-east", "load_balancers": 2}),
    ("large, for bob@example.com", {"plan": "large", "email": "bob@example.com"}),
    ("small, at bob.example.dev", {"plan": "small", "hostname": "bob.example.dev"}),
    (
        "bob@example.com and bob.example.dev, large",
        {"plan": "large", "email": "bob@example.com", "hostname": "bob.example.dev"},
    ),
    (
        "set up a small environment in us-east for bob@example.com at bob.example.dev",
        {"plan": "small", "region": "us-east", "email": "bob@example.com", "hostname": "bob.example.dev"},
    ),
    (
        "Large, eu-north, bob@example.com, bob.example.dev, 2 load balancers, 3 machines",
        {
            "plan": "large",
            "region": "eu-north",
            "email": "bob@example.com",
            "hostname": "bob.example.dev",
            "load_balancers": 2,
            "quantity": 3,
        },
    ),
    ("how much would a large one cost?", {"plan": "large"}),
    ("what does it cost with two load balancers?", {"load_balancers": 2}),
)
"""Messages about an order, and the fields that each sets."""
